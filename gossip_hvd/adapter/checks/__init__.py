"""Does the program rely on something that holds with Horovod, and not here?

``checks`` has the clock and the messages; each other file finds one kind of mistake. They only read
and warn, and never wait for another rank.
"""

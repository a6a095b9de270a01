"""Does the program rely on something that holds with Horovod, and not here?

``checks`` has the clock, the messages and the switch, and ``sampling`` says what is read.
``replicas`` checks invariants; each other file finds one kind of mistake that breaks none of them.
They only read and warn, and never make a step wait for another rank.

Under PyTorch they observe the step's events (``torch/core/checks/habits.py``). An error in a check
ends the checks, not the job.
"""

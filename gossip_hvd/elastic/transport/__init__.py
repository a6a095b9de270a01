"""How do bytes travel between nodes that are separate MPI jobs?

Over TCP sockets, since MPI ends a whole job when one process ends. ``sockets`` has the wire.
"""

"""The life of a round: it is planned, sent, mixed, and passed on to the other ranks of the node.

Every operation is a generator that yields what it waits for, so a caller may block on it, poll it,
or alternate with other ranks. No file of this folder depends on a paper, a framework or MPI.

Start with ``engine.py``. Other folders keep to what ``tests/engine/test_surface.py`` lists.
"""

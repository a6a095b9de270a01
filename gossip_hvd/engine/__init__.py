"""The life of a round: it is planned, sent, mixed, and passed on to the other ranks of the node.

Every operation is a generator that yields what it waits for, so a caller may block on it, poll it,
or alternate with other ranks. No file of this folder depends on a paper, a framework or MPI.

Start with ``engine.py``. Other folders keep to what ``tests/engine/test_surface.py`` lists.

    flights/      how one round travels on one rank
    arithmetic/   what is computed from a chunk
    weights/      the values that rounds change, and what else changes them
    saving/       the engine's saved state
    lr_correction/  the factor that gives steps their length under Horovod
"""

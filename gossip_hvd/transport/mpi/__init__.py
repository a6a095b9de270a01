"""How do bytes travel over MPI?

``startup`` starts MPI, ``wire`` implements the ``Wire`` contract on it, and ``tuning`` has the
settings that Open MPI is given. Only this folder imports mpi4py at run time.
"""

from gossip_hvd.transport.mpi.startup import start
from gossip_hvd.transport.mpi.wire import MpiWire, Post

__all__ = ["MpiWire", "Post", "start"]

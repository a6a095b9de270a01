"""Gossip for a script with ``DistributedDataParallel``, without Horovod and MPI.

See docs/reference/from-ddp.md.
"""

from gossip_hvd.anywhere.ddp import *  # noqa: F403
from gossip_hvd.anywhere.ddp import __all__ as __all__

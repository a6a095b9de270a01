"""Gossip training for Horovod users: average inside a node, gossip weights between nodes.

Importing this package does no work: pick an adapter, ``import gossip_hvd.torch as hvd`` or
``import gossip_hvd.tensorflow as hvd``, as one would pick ``horovod.torch``.
"""

import sys
from typing import Any

from gossip_hvd.errors import (
    ConfigError,
    GossipError,
    ModelsDifferError,
    NodeLostError,
    NoJobError,
    NotFiniteError,
    OrderError,
    PeerLostError,
    PlanError,
    StallError,
)
from gossip_hvd.horovod_only import HorovodOnlyFinder

__version__ = "0.13.0"

if sys.platform != "linux":
    raise ImportError("gossip_hvd runs on Linux only. On Windows, install it inside WSL 2.")

sys.meta_path.append(HorovodOnlyFinder())


def __getattr__(name: str) -> Any:
    if name == "run":
        raise AttributeError(
            "gossip_hvd.run does not exist: Horovod's run starts processes. Keep `import horovod` "
            "for horovod.run(…, use_mpi=True), or start the program by horovodrun or mpirun."
        )
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


__all__ = [
    "ConfigError",
    "GossipError",
    "ModelsDifferError",
    "NoJobError",
    "NodeLostError",
    "NotFiniteError",
    "OrderError",
    "PeerLostError",
    "PlanError",
    "StallError",
    "__version__",
]

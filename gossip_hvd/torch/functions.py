"""The names of ``horovod.torch.functions``, for scripts that import them from there."""

from gossip_hvd.torch.horovod_api.functions import (
    allgather_object,
    broadcast_object,
    broadcast_optimizer_state,
    broadcast_parameters,
)

__all__ = [
    "allgather_object",
    "broadcast_object",
    "broadcast_optimizer_state",
    "broadcast_parameters",
]

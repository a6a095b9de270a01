"""The names of ``horovod.torch.optimizer``, for scripts that import them from there."""

from gossip_hvd.torch.horovod_api.optimizer import DistributedOptimizer

__all__ = ["DistributedOptimizer"]

"""The names of ``horovod.torch.sync_batch_norm``, for scripts that import them from there."""

from gossip_hvd.torch.horovod_api.sync_batch_norm import SyncBatchNorm

__all__ = ["SyncBatchNorm"]

"""The name of ``horovod.tensorflow.sync_batch_norm``, which says what to use instead."""

from gossip_hvd.tensorflow.refused import SyncBatchNormalization

__all__ = ["SyncBatchNormalization"]

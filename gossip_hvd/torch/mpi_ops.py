"""The names of ``horovod.torch.mpi_ops``, for scripts that import them from there."""

from gossip_hvd.adapter import exports
from gossip_hvd.torch.horovod_api.mpi_ops import *  # noqa: F403

exports.publish(globals())

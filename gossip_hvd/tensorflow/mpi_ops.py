"""The names of ``horovod.tensorflow.mpi_ops``, for scripts that import them from there."""

from gossip_hvd.tensorflow.api import *  # noqa: F403

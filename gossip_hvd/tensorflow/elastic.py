"""The names of ``horovod.tensorflow.elastic``, for scripts that import them from there."""

# ruff: noqa: F403
from horovod.common.elastic import ObjectState as ObjectState
from horovod.common.exceptions import HorovodInternalError as HorovodInternalError

from gossip_hvd.tensorflow.keras.elastic import *
from gossip_hvd.tensorflow.keras.elastic import __all__ as __all__

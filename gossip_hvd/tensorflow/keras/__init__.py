"""The Keras adapter: ``import gossip_hvd.tensorflow.keras as hvd`` in place of Horovod's.

It serves Keras 3, on TensorFlow or PyTorch, and Keras 2. ``gossip_hvd.keras`` has the same names.
"""

# ruff: noqa: F403, I001
import sys
import typing

from gossip_hvd.adapter import exports
from gossip_hvd.adapter.common_names import *
from gossip_hvd.tensorflow.functions import (
    allgather_object as allgather_object,
    barrier as barrier,
    broadcast_object as broadcast_object,
    join as join,
)
from gossip_hvd.tensorflow.keras import (
    backend,
    callbacks as callbacks,
    elastic as elastic,
    watching,
)
from gossip_hvd.tensorflow.keras.basics import init as init, node_process_set as node_process_set
from gossip_hvd.tensorflow.keras.loading import load_model as load_model
from gossip_hvd.tensorflow.keras.optimizer import (
    DistributedOptimizer as DistributedOptimizer,
    PartialDistributedOptimizer as PartialDistributedOptimizer,
)
from gossip_hvd.tensorflow.keras.recalibration import (
    recalibrate_batch_norm as recalibrate_batch_norm,
)
from gossip_hvd.tensorflow.keras.values import (
    allgather as allgather,
    allreduce as allreduce,
    broadcast as broadcast,
    reducescatter as reducescatter,
)
from gossip_hvd.tensorflow.process_sets import (
    add_process_set as add_process_set,
    remove_process_set as remove_process_set,
)
from gossip_hvd.tensorflow.refused import broadcast_global_variables as broadcast_global_variables
from gossip_hvd.tensorflow.variables import (
    average_parameters as average_parameters,
    average_variables as average_variables,
    broadcast_variables as broadcast_variables,
    gossip_of as gossip_of,
)

if typing.TYPE_CHECKING:
    from gossip_hvd.adapter.horovods_names import *

HOROVODS = (
    *exports.HOROVODS,
    "ProcessSet",
    "global_process_set",
    "start_timeline",
    "stop_timeline",
)
"""Names that are looked up in Horovod for the backend of Keras."""

TENSORFLOWS = (
    *("DistributedGradientTape", "alltoall", "broadcast_", "broadcast_object_fn", "is_homogeneous"),
    *("grouped_allgather", "grouped_allreduce", "grouped_reducescatter"),
    *("local_rank_op", "local_size_op", "process_set_included_op", "rank_op", "size_op"),
    *("BroadcastGlobalVariablesHook", "PartialDistributedGradientTape", "SyncBatchNormalization"),
)
"""Names that Horovod has in ``horovod.tensorflow`` only; here they need Keras on TensorFlow."""

watching.watch_for_lone_training()
exports.publish(globals(), "callbacks", "elastic", *HOROVODS)


def __getattr__(name: str) -> typing.Any:
    if name in HOROVODS:
        return getattr(backend.framework().hvd, name)
    if name in TENSORFLOWS and backend.framework().name == "tensorflow":
        return getattr(sys.modules["gossip_hvd.tensorflow"], name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

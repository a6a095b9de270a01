"""The names of ``gossip_hvd.tensorflow``: Horovod's, and what gossip adds to them."""

# ruff: noqa: F403, I001
import inspect
import typing

import tensorflow as tf
import horovod.tensorflow
from horovod.tensorflow import (
    ProcessSet as ProcessSet,
    global_process_set as global_process_set,
    start_timeline as start_timeline,
    stop_timeline as stop_timeline,
)

from gossip_hvd.adapter import exports
from gossip_hvd.adapter.common_names import *
from gossip_hvd.tensorflow import elastic as elastic
from gossip_hvd.tensorflow.basics import init as init, node_process_set as node_process_set
from gossip_hvd.tensorflow.functions import (
    allgather_object as allgather_object,
    barrier as barrier,
    broadcast_object as broadcast_object,
    broadcast_object_fn as broadcast_object_fn,
    join as join,
)
from gossip_hvd.tensorflow.keras.recalibration import (
    recalibrate_batch_norm as recalibrate_batch_norm,
)
from gossip_hvd.tensorflow.operations.allgather import (
    allgather as allgather,
    grouped_allgather as grouped_allgather,
)
from gossip_hvd.tensorflow.operations.allreduce import (
    allreduce as allreduce,
    grouped_allreduce as grouped_allreduce,
)
from gossip_hvd.tensorflow.operations.alltoall import alltoall as alltoall
from gossip_hvd.tensorflow.operations.broadcast import (
    broadcast as broadcast,
    broadcast_ as broadcast_,
)
from gossip_hvd.tensorflow.operations.reducescatter import (
    grouped_reducescatter as grouped_reducescatter,
    reducescatter as reducescatter,
)
from gossip_hvd.tensorflow.optimizer import DistributedOptimizer as DistributedOptimizer
from gossip_hvd.tensorflow.process_sets import (
    add_process_set as add_process_set,
    remove_process_set as remove_process_set,
)
from gossip_hvd.tensorflow.basics import (
    is_homogeneous as is_homogeneous,
    local_rank_op as local_rank_op,
    local_size_op as local_size_op,
    process_set_included_op as process_set_included_op,
    rank_op as rank_op,
    size_op as size_op,
)
from gossip_hvd.tensorflow.refused import (
    BroadcastGlobalVariablesHook as BroadcastGlobalVariablesHook,
    SyncBatchNormalization as SyncBatchNormalization,
    broadcast_global_variables as broadcast_global_variables,
)
from gossip_hvd.tensorflow.tape import (
    DistributedGradientTape as DistributedGradientTape,
    PartialDistributedGradientTape as PartialDistributedGradientTape,
)
from gossip_hvd.tensorflow.variables import (
    average_parameters as average_parameters,
    average_variables as average_variables,
    broadcast_variables as broadcast_variables,
    gossip_of as gossip_of,
)

if typing.TYPE_CHECKING:
    from gossip_hvd.adapter.horovods_names import *

globals().update(exports.of_horovod(horovod.tensorflow))
exports.publish(globals(), "elastic")

# A tf.function may call any of these functions. AutoGraph must not rewrite their code.
for _name, _value in list(globals().items()):
    if inspect.isfunction(_value):
        globals()[_name] = tf.autograph.experimental.do_not_convert(_value)

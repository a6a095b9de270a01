"""Collects the operations on tensors and the ranks' numbers, as ``horovod.torch.mpi_ops`` does."""

# ruff: noqa: F403, I001
import typing

import horovod.torch
from horovod.torch import HorovodInternalError as HorovodInternalError

from gossip_hvd.adapter import exports
from gossip_hvd.adapter.common_names import *
from gossip_hvd.torch.horovod_api.basics import init as init
from gossip_hvd.torch.horovod_api.allgather import (
    allgather as allgather,
    allgather_async as allgather_async,
    grouped_allgather as grouped_allgather,
    grouped_allgather_async as grouped_allgather_async,
)
from gossip_hvd.torch.horovod_api.allreduce import (
    allreduce as allreduce,
    allreduce_ as allreduce_,
    allreduce_async as allreduce_async,
    allreduce_async_ as allreduce_async_,
)
from gossip_hvd.torch.horovod_api.alltoall import (
    alltoall as alltoall,
    alltoall_async as alltoall_async,
)
from gossip_hvd.torch.core.operations.barrier import barrier as barrier
from gossip_hvd.torch.horovod_api.broadcast import (
    broadcast as broadcast,
    broadcast_ as broadcast_,
    broadcast_async as broadcast_async,
    broadcast_async_ as broadcast_async_,
)
from gossip_hvd.torch.horovod_api.allreduce import (
    grouped_allreduce as grouped_allreduce,
    grouped_allreduce_ as grouped_allreduce_,
    grouped_allreduce_async as grouped_allreduce_async,
    grouped_allreduce_async_ as grouped_allreduce_async_,
)
from gossip_hvd.torch.core.operations.handles import poll as poll, synchronize as synchronize
from gossip_hvd.torch.core.operations.process_sets import (
    ProcessSet as ProcessSet,
    add_process_set as add_process_set,
    global_process_set as global_process_set,
    remove_process_set as remove_process_set,
)
from gossip_hvd.torch.horovod_api.reducescatter import (
    grouped_reducescatter as grouped_reducescatter,
    grouped_reducescatter_async as grouped_reducescatter_async,
    reducescatter as reducescatter,
    reducescatter_async as reducescatter_async,
)
from gossip_hvd.torch.horovod_api.allreduce import (
    sparse_allreduce_async as sparse_allreduce_async,
)
from gossip_hvd.torch.horovod_api.basics import (
    start_timeline as start_timeline,
    stop_timeline as stop_timeline,
)
from gossip_hvd.torch.horovod_api.join import join as join

if typing.TYPE_CHECKING:
    from gossip_hvd.adapter.horovods_names import *

globals().update(exports.of_horovod(horovod.torch))
exports.publish(globals())

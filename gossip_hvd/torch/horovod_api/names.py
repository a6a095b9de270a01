"""The public names of ``gossip_hvd.torch``, which need Horovod."""

# ruff: noqa: F403, I001
from gossip_hvd.adapter import exports
from gossip_hvd.errors import (
    CheckpointError as CheckpointError,
    NodeLostError as NodeLostError,
    NoJobError as NoJobError,
    NotFiniteError as NotFiniteError,
    OperationError as OperationError,
)
from gossip_hvd.torch.core.checks import unattached
from gossip_hvd.torch.core.model.averaging import average_parameters as average_parameters
from gossip_hvd.torch.core.data.balanced import BalancedDataLoader as BalancedDataLoader
from gossip_hvd.torch.core.model.checkpoint import (
    Restored as Restored,
    restore as restore,
    save_checkpoint as save_checkpoint,
)
from gossip_hvd.torch.horovod_api.functions import (
    allgather_object as allgather_object,
    broadcast_object as broadcast_object,
    broadcast_optimizer_state as broadcast_optimizer_state,
    broadcast_parameters as broadcast_parameters,
)
from gossip_hvd.torch.core.groups.mesh import node_mesh as node_mesh
from gossip_hvd.torch.horovod_api.mpi_ops import *
from gossip_hvd.torch.core.operations.process_sets import node_process_set as node_process_set
from gossip_hvd.torch.horovod_api.optimizer import DistributedOptimizer as DistributedOptimizer
from gossip_hvd.torch.core.model.recalibration import (
    recalibrate_batch_norm as recalibrate_batch_norm,
)
from gossip_hvd.torch.horovod_api.sync_batch_norm import SyncBatchNorm as SyncBatchNorm
from gossip_hvd.torch.core.step.torch_front import TorchGossip as TorchGossip

exports.publish(globals())
unattached.watch_for_unattached_steps()

"""Attaches a script with ``DistributedDataParallel``; users import ``gossip_hvd.torch.ddp``."""

from gossip_hvd.adapter.observing import observe
from gossip_hvd.anywhere.ddp.attaching import Attached, attach
from gossip_hvd.anywhere.ddp.collectives import all_reduce, barrier, broadcast, is_main_process
from gossip_hvd.anywhere.ddp.job import init, node_mesh, rank, size
from gossip_hvd.anywhere.ddp.samplers import BalancedDataLoader, DistributedSampler, endless
from gossip_hvd.job.batches.speeds import weigh_by_samples
from gossip_hvd.job.session import end_of_iteration, on_terminate, shutdown
from gossip_hvd.job.stopping import request_stop
from gossip_hvd.torch.core.checks.unattached import watch_for_unattached_steps as _watch
from gossip_hvd.torch.core.model.recalibration import recalibrate_batch_norm

__all__ = [
    "Attached",
    "BalancedDataLoader",
    "DistributedSampler",
    "all_reduce",
    "attach",
    "barrier",
    "broadcast",
    "end_of_iteration",
    "endless",
    "init",
    "is_main_process",
    "node_mesh",
    "observe",
    "on_terminate",
    "rank",
    "recalibrate_batch_norm",
    "request_stop",
    "shutdown",
    "size",
    "weigh_by_samples",
]

_watch()

"""``barrier``: ranks wait for each other."""

from __future__ import annotations

import horovod.torch as horovod
import torch
from horovod.common.exceptions import HorovodInternalError

from gossip_hvd.errors import failing_as
from gossip_hvd.job import session
from gossip_hvd.torch.core.operations.handles import begin
from gossip_hvd.torch.core.operations.process_sets import (
    ProcessSet,
    count_if_world,
    global_process_set,
    has_own_operations,
    number_of,
)


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Wait until every rank of the process set has called ``barrier`` or ``join``.

    Args:
        process_set: the ranks that wait for each other; by default all ranks.

    Raises:
        HorovodInternalError: if one of them does not come within ``GOSSIP_HVD_STALL_TIMEOUT``.

    Example:
        >>> hvd.barrier()
    """
    if not has_own_operations(process_set):  # Horovod's own barrier has no time limit.
        details = {"op": horovod.Sum, "prescale": 1.0, "postscale": 1.0}
        begin(
            "allreduce", [torch.zeros(1, device="cpu")], None, process_set, **details
        ).synchronize()
        return
    operations = session.current().operations
    count_if_world(process_set)
    with failing_as(HorovodInternalError):
        operations.submit("barrier", None, members=number_of(process_set)).wait()

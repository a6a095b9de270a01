"""``join``: a rank that is out of data waits for the others, and helps.

A rank that has joined follows every step that others still make: with a gradient of zero, as
Horovod counts it, but with the optimizer's own step and its part of the gossip, so that its node
and its partners go on undisturbed and its weights stay those of its node. See ``joining``.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import horovod.torch as horovod
import torch
from horovod.common.exceptions import HorovodInternalError
from horovod.torch import mpi_ops

from gossip_hvd.adapter.iterations import STOP, follow_stop
from gossip_hvd.adapter.registry import collect_dropped_models, everywhere, running
from gossip_hvd.errors import ConfigError, failing_as
from gossip_hvd.job import session
from gossip_hvd.torch.core.operations.process_sets import global_process_set
from gossip_hvd.torch.core.step.events import Training, follow_leader, trainings
from gossip_hvd.torch.core.step.shadows import SKIPPED


def join(device: int = -1) -> int:
    """Say that this rank is out of data, and go on helping until every rank has said so.

    Until then this rank follows the optimizer steps of the others, and takes part in their
    world-wide operations with values that change nothing. At the end every rank has made equally
    many steps, and the ranks of a node have the weights of the one of them that joined last.
    Where Horovod reduces gradients over the world itself, Horovod's own ``join`` does the same,
    but that joined ranks make no steps; afterwards all have the last one's weights. After any
    other all-reduce all ranks have the last one's weights and optimizer state.

    A node without any data still moves by momentum and weight decay. It does not advance its
    schedule, and steps several optimizers last layers first; another order elsewhere may raise
    ``OrderError``. In scope ``world``, ``join`` cannot follow both an optimizer that gossips and
    one that all-reduces.

    A rank may fall at most 256 steps behind the others. It copies each step from the first rank of
    its node that still has data, so ``GradScaler``, clipping and schedules work, but its own step
    hooks do not run. Afterwards it also has the optimizer state and the learning rates of the rank
    of its node that joined last. Broadcast any other state, such as a scheduler's, from the rank
    that this call returns.

    Keep a reference to your optimizers until the call returns. ``SyncBatchNorm`` would wait for
    ranks that have joined, so with it the ranks of a node need equally many batches.

    Args:
        device: number of a GPU, as for Horovod's own ``join``; -1 for the CPU.

    Returns:
        The rank that joined last.

    Raises:
        HorovodInternalError: where one of the ranks can no longer join.

    Example:
        >>> hvd.join()
        0
    """
    current = session.current()
    if len({(one.model.sharded, one.model.delegated) for one in running()}) > 1:
        collect_dropped_models()  # A dropped one must not be the reason for a refusal.
    _refuse_sharded()
    if _is_horovods():
        last = int(horovod.join(device))
        current.operations.renumber()
        # Horovod leaves every rank with the weights of its own last step.
        for training in trainings(everywhere(current.world, "join")):
            training.shadows.equalize(last, global_process_set)
            training.sampler.joined()
        return last
    horovods = _join_horovod(device) if current.scope == "world" else None
    by_key = {training.model.key: training for training in trainings(running())}
    for training in by_key.values():
        if training.shadows.leader == current.world.rank:
            training.shadows.skip(SKIPPED)
    follow_leader()
    with failing_as(HorovodInternalError), ExitStack() as stack:
        for training in by_key.values():
            stack.enter_context(training.model.out_of_data())
            if not training.shadows.pending:
                stack.enter_context(training.model.overdue_aside())
        order = current.operations.join(lambda key: _follow(by_key, key))
    last = order[-1]
    if horovods is not None:
        # Horovod's answer counts: it orders joins among its own operations.
        last = int(horovod.synchronize(horovods))
    for training in trainings(everywhere(current.world, "join")):
        _end_following(training, [rank for rank in order if rank in current.node_ranks][-1], last)
    return last


def _end_following(training: Training, last_of_node: int, last: int) -> None:
    """All ranks have joined; those that must be equal take the state of the last among them."""
    training.model.drain()
    training.shadows.part(last_of_node)
    if training.model.present_method.needs.replicated:
        training.shadows.renew_world(last, global_process_set)
    training.reduction.forget_kinds()
    training.sampler.joined()


def _refuse_sharded() -> None:
    if any(one.model.sharded for one in running()):
        raise ConfigError(
            "join cannot be used with a sharded model (DTensor), whose forward and backward need "
            "all ranks of a node. Give every rank equally many batches."
        )


def _follow(by_key: dict[str, Training], key: str) -> None:
    """One step of an optimizer that some other rank still steps."""
    terminator = session.current().terminator
    terminator.has_loop = True  # that of the others, who find the end of its iteration
    if key == STOP:
        follow_stop(session.current())
        return
    if key not in by_key:
        raise ConfigError(
            f"join: another rank still trains {key!r}, whose optimizer is gone on this rank. Keep "
            "optimizers until join() has returned, and call it before going on to another model."
        )
    by_key[key].follow()


def _is_horovods() -> bool:
    """Whether Horovod reduces gradients over the world, so that its own ``join`` serves."""
    current = session.current()
    if current.scope == "node":
        return False
    if len(current.cluster.nodes) == 1:
        return True
    delegated = {training.model.delegated for training in running()}
    if len(delegated) > 1:
        raise ConfigError(
            "join: some optimizers gossip and others reduce over the world, in scope 'world': a "
            "rank out of data cannot follow both. Use init(horovod_scope='node')."
        )
    return True in delegated


def _join_horovod(device: int) -> Any:
    """Begin Horovod's own ``join``, so that others' world operations do not wait for this rank."""
    output = torch.tensor(-1, dtype=torch.int, device="cpu")
    handle = mpi_ops.mpi_lib.horovod_torch_join(output, device)
    mpi_ops._handle_map[handle] = (None, output)
    return handle

"""``join``: a rank that is out of data waits for the others, and helps.

A rank that has joined follows every step that others still make: with a gradient of zero, as
Horovod counts it, but with the optimizer's own step and its part of the gossip, so that its node
and its partners go on undisturbed and its weights stay those of its node. See ``joining``. In
operations of Horovod over all ranks, Horovod's own ``join`` takes its place.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

import horovod.torch as horovod
import torch
from horovod.common.exceptions import HorovodInternalError

from gossip_hvd.adapter.iterations import STOP, follow_stop
from gossip_hvd.adapter.registry import collect_dropped_models, everywhere, running
from gossip_hvd.errors import ConfigError, failing_as
from gossip_hvd.job import session
from gossip_hvd.job.horovod_join import HorovodJoin
from gossip_hvd.torch.core.operations.backend import has_gpu_operations
from gossip_hvd.torch.core.operations.horovod_operations import finish_operations_of_world
from gossip_hvd.torch.core.operations.process_sets import global_process_set
from gossip_hvd.torch.core.step.events import Training, follow_leader, trainings
from gossip_hvd.torch.core.step.shadows import SKIPPED


def join(device: int = -1) -> int:
    """Say that this rank is out of data, and go on helping until every rank has said so.

    Until then this rank follows the optimizer steps of the others, and takes part in their
    world-wide operations with values that change nothing. At the end every rank has made equally
    many steps, and the ranks of a node have the weights of the one of them that joined last.
    After an all-reduce, and on a single node, all ranks have the last one's weights and optimizer
    state.

    A node without any data still moves by momentum and weight decay. It does not advance its
    schedule, and steps several optimizers last layers first; another order elsewhere may raise
    ``OrderError``.

    A rank may fall at most 256 steps behind the others. It copies each step from the first rank of
    its node that still has data, so ``GradScaler``, clipping and schedules work, but its own step
    hooks do not run. Afterwards it also has the optimizer state and the learning rates of the rank
    of its node that joined last. Broadcast any other state, such as a scheduler's, from the rank
    that this call returns.

    Keep a reference to your optimizers until the call returns. An operation on a process set that
    Horovod knows, such as the node's, would wait for ranks that have joined.

    Args:
        device: number of a GPU, as for Horovod's own ``join``; -1 for that of the model.

    Returns:
        The rank that joined last.

    Raises:
        HorovodInternalError: where one of the ranks can no longer join.

    Example:
        >>> hvd.join()
        0
    """
    current = session.current()
    if any(one.model.sharded for one in running()):
        collect_dropped_models()  # A dropped one must not be the reason for a refusal.
    _refuse_sharded()
    finish_operations_of_world()
    zeros_on = device if device >= 0 else _device_of_models()
    horovods = HorovodJoin(current, partial(horovod.join, zeros_on))
    by_key = {training.model.key: training for training in trainings(running())}
    for training in by_key.values():
        if training.shadows.leader == current.world.rank:
            training.shadows.skip(SKIPPED)
    follow_leader()
    with failing_as(HorovodInternalError), ExitStack() as stack:
        for training in (one for one in by_key.values() if not one.model.spans_all_ranks):
            stack.enter_context(training.model.out_of_data())
            if not training.shadows.pending:
                stack.enter_context(training.model.overdue_aside())
        order = current.operations.join(lambda key: _follow(by_key, key), horovods.begin)
    horovods.wait()
    last = order[-1]
    for training in trainings(everywhere(current.world, "join")):
        _end_following(training, [rank for rank in order if rank in current.node_ranks][-1], last)
    return last


def _end_following(training: Training, last_of_node: int, last: int) -> None:
    """All ranks have joined; those that must be equal take the state of the last among them."""
    model = training.model
    if not model.spans_all_ranks:
        model.engine.replicas.suspect()  # A loss scaler may have missed the last steps.
        model.drain()
        training.shadows.part(last_of_node)
    is_all_reduce = model.method.needs.replicated and len(model.session.cluster.nodes) > 1
    if is_all_reduce or model.spans_all_ranks:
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


def _device_of_models() -> int:
    """Return the GPU on which Horovod is to make zeros for this rank; -1 for the CPU."""
    if not has_gpu_operations():
        return -1
    parameters = [p for training in trainings(running()) for p in training.parameters.names]
    if parameters:
        return max(p.get_device() for p in parameters)
    return torch.cuda.current_device()

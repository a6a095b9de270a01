"""``join`` for Keras: a rank that is out of data repeats the others' steps with zero gradients.

So its node and its peers go on undisturbed, and all ranks make equally many steps. Every step is
announced with what a rank needs to repeat it (see ``collectives.joining``). Horovod's operations
are fused and named differently in a graph, so a step from a graph is repeated in one. In operations
of Horovod over all ranks, Horovod's own ``join`` takes this rank's place.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import ExitStack
from importlib import import_module
from typing import Any, cast

from gossip_hvd.adapter.iterations import STOP, follow_stop
from gossip_hvd.adapter.registry import everywhere, running
from gossip_hvd.adapter.variables.framework import ABSENT, Framework
from gossip_hvd.adapter.variables.training import VariablesTraining, trainings
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.horovod_join import HorovodJoin
from gossip_hvd.tensorflow.announcing import AGAIN, EAGER, LEFT_OUT
from gossip_hvd.tensorflow.variables import copy_from_rank

Step = Callable[[list[Any], Any], None]
"""Repeats a step, given its gradients and its loss."""


def follow_until_all_join(*, in_graph: bool = False) -> int:
    """Repeat the steps of other ranks until all have joined; returns the last one."""
    while True:
        last, messages = _follow(None, in_graph=in_graph)
        if all(message is None for message in messages):  # Else some ranks have only paused.
            return last


def meet_other_ranks(message: object) -> list[Any] | None:
    """Pause until all ranks have come here, and follow the steps of those that have more batches.

    Args:
        message: a plain value, which is not None.

    Returns:
        The messages of all ranks; None if some rank is in the script's own ``join``.
    """
    _, messages = _follow(message, in_graph=False)
    return None if None in messages else messages


def _follow(message: object, *, in_graph: bool) -> tuple[int, list[Any]]:
    """Join once; return the rank that has joined last, and the messages of all ranks."""
    current = session.current()
    repeaters = functools.cache(functools.partial(_repeater, in_graph=in_graph))

    def follow(step: str) -> None:
        current.terminator.has_loop = True  # that of the others
        if step == STOP:
            follow_stop(current)
        else:
            repeaters(step)()

    horovods, before = HorovodJoin(current, _join_horovod), current.operations.steps
    with ExitStack() as stack:
        for training in trainings(running()):
            stack.enter_context(training.model.out_of_data())
        last = current.operations.join(follow, horovods.begin)[-1]
    horovods.wait()
    every = gather_values(current.world, [current.operations.steps > before, message], "join")
    if any(has_followed for has_followed, _ in every):
        for training in trainings(everywhere(current.world, "join")):
            _end_following(training, last)
    return last, [message for _, message in every]


def _join_horovod() -> None:
    """Call the ``join`` of the Horovod that serves Keras's backend."""
    started = session.current().frameworks
    if "tensorflow" not in started:
        cast(Any, started["torch"]).join()
        return
    # TensorFlow takes the result for a constant, so each call needs a new graph.
    join = cast(Any, started["tensorflow"]).join
    import_module("tensorflow").function(join, autograph=False).get_concrete_function()()


def _end_following(training: VariablesTraining, last: int) -> None:
    """After an all-reduce, give all ranks the variables of the rank that has joined last.

    A rank in Horovod's ``join`` gets no gradient, and one that follows a tape makes no update.
    """
    model, optimizer = training.model, training.optimizer()
    model.engine.replicas.suspect()  # A loss scaler may have missed the last steps.
    if model.spans_all_ranks or model.method.needs.replicated:
        training.drain()
        # An optimizer that the script has dropped is collected at different times on the ranks.
        is_kept = all(gather_values(model.session.world, optimizer is not None, "join"))
        state = optimizer._state_to_merge().variables if is_kept else []
        copy_from_rank([*training.named.values(), *state], last, "join")
    training.sampler.joined()


def _repeater(step: str, *, in_graph: bool) -> Callable[[], object]:
    """What repeats an announced step.

    Raises:
        ConfigError: if this rank cannot.
    """
    key, where, with_loss, kinds = step.split(" ")
    training = next((one for one in trainings(running()) if one.model.key == key), None)
    if training is None or (training.owner != "tape" and training.optimizer() is None):
        raise _refusal("their Keras optimizer is not on this rank", "Keep it until join returns")
    if in_graph:
        raise _refusal("it is inside a tf.function", "Call join outside")
    if training.model.spans_all_ranks:
        return functools.partial(training.model.session.operations.step, step)
    if where == AGAIN:
        raise _refusal("one graph applies that optimizer several times", "Use a loop in the graph")
    given = [(v, k) for v, k in zip(training.named.values(), kinds, strict=True) if k != LEFT_OUT]
    variables, optimizer = [variable for variable, _ in given], training.optimizer()
    repeat = (
        _step_of_tape(training, variables)
        if optimizer is None
        else _step_of_optimizer(optimizer, variables, with_loss=bool(int(with_loss)))
    )
    # The values are arguments: a graph would merge the averages of equal constants, or fold them.
    run = (
        repeat if where == EAGER else import_module("tensorflow").function(repeat, autograph=False)
    )

    def follow() -> None:
        if training.overlap:
            training.overlap.source.is_following = True
        zeros = [_zeros(training.framework, v, int(kind)) for v, kind in given]
        run(zeros, None if optimizer is None else optimizer._last_loss())

    return follow


def _step_of_optimizer(optimizer: Any, variables: list[Any], *, with_loss: bool) -> Step:
    def repeat(gradients: list[Any], loss: Any) -> None:
        if with_loss:
            optimizer._note_loss(loss)
        optimizer.apply_gradients(list(zip(gradients, variables, strict=True)))

    return repeat


def _step_of_tape(training: VariablesTraining, variables: list[Any]) -> Step:
    """Return what averages and exchanges as a tape does; the update that follows is unknown."""
    if training.how.process_set is not None and not training.model.traits.may_all_reduce:
        raise _refusal(
            "it does not know the update that follows a DistributedGradientTape, and gossip needs "
            "equal weights within its node",
            "Use method='auto', or wrap the optimizer in hvd.DistributedOptimizer",
        )
    tape = import_module("gossip_hvd.tensorflow.tape")  # It needs TensorFlow.

    def repeat(gradients: list[Any], _: Any) -> None:
        tape.average_and_exchange(training, gradients, variables)

    return repeat


def _zeros(framework: Framework, variable: Any, kind: int) -> Any:
    if getattr(variable, "overwrite_with_gradient", False):  # a scale of float8
        return variable + 0
    return None if kind == ABSENT else framework.of_kind(kind, None, variable)


def _refusal(reason: str, remedy: str) -> ConfigError:
    return ConfigError(
        f"join: rank {session.current().world.rank} is out of data, and other ranks make more "
        f"training steps. It cannot follow them, since {reason}. {remedy}, or give all ranks "
        "equally many batches, with steps_per_epoch or dataset.take."
    )

"""``join`` for Keras: a rank that is out of data repeats the others' steps with zero gradients.

So its node and its peers go on undisturbed, and all ranks make equally many steps. Every step is
announced with what a rank needs to repeat it (see ``collectives.joining``). Horovod's operations
are fused and named differently in a graph, so a step from a graph is repeated in one.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any

import numpy as np

from gossip_hvd.adapter.iterations import STOP, follow_stop
from gossip_hvd.adapter.registry import running
from gossip_hvd.adapter.variables.framework import ABSENT, Framework
from gossip_hvd.adapter.variables.training import VariablesTraining, trainings
from gossip_hvd.buffer.sampling import spread
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session

EAGER, GRAPH, AGAIN = "eager", "graph", "again"
"""Where a step runs; ``AGAIN``: in a graph that has stepped this optimizer before."""

AWAITED = 3
"""Gradients, from the first to the last, for which the announcement of a step in a graph waits."""

LEFT_OUT = "-"
"""In place of a gradient's kind: the step was not given this variable."""


def announce(
    training: VariablesTraining,
    gradients: Sequence[Any],
    variables: Sequence[Any],
    *,
    with_loss: bool = False,
) -> None:
    """Count a step that needs other ranks, now or whenever the graph has these gradients."""
    model, framework = training.model, training.framework
    exchanges = training.active and model.method.needs.exchanges
    if training.how.process_set is None and not exchanges:
        return
    pairs = zip(variables, gradients, strict=False)
    given = {framework.key(v): f"{framework.kind(g, training.how)}" for v, g in pairs}
    kinds = "".join(given.get(framework.key(v), LEFT_OUT) for v in training.named.values())
    where, operations = EAGER, model.session.operations
    if framework.tracing():
        tf = import_module("tensorflow")
        count_in = import_module("gossip_hvd.tensorflow.operations.dispatch").count_in
        again = count_in(tf.compat.v1.get_default_graph(), model.key) > 1
        where = AGAIN if again and training.how.process_set is not None else GRAPH
    step = f"{model.key} {where} {int(with_loss)} {kinds}"
    if where == EAGER:
        operations.step(step)
        return
    # Not before some gradients: the data may end first. Those of matrices, since TensorFlow merges
    # the arithmetic of others into the update, and rounds differently if they have a second reader.
    computed = [getattr(g, "values", g) for g in gradients if g is not None]
    matrices = [g for g in computed if (g.shape.rank or 0) > 1]
    values, before = [], []
    if training.overlap or training.how.routes:  # Gradients leave after the announcement.
        before = import_module("gossip_hvd.tensorflow.graphs").start_of_backward(
            matrices or computed
        )
    else:
        values = [tf.reshape(g, [-1])[:1] for g in spread(matrices or computed, AWAITED)]
    with tf.control_dependencies(before), tf.device("/cpu:0"):
        tf.numpy_function(lambda *_: np.int64(operations.step(step)), values, tf.int64, True)


def follow_until_all_join(*, in_graph: bool = False) -> int:
    """Repeat the steps of other ranks until all have joined; returns the last one."""
    current = session.current()
    repeaters = functools.cache(functools.partial(_repeater, in_graph=in_graph))

    def follow(step: str) -> None:
        current.terminator.has_loop = True  # that of the others
        if step == STOP:
            follow_stop(current)
        else:
            repeaters(step)()

    return current.operations.join(follow)[-1]


def _repeater(step: str, *, in_graph: bool) -> Callable[[], object]:
    """What repeats an announced step.

    Raises:
        ConfigError: if this rank cannot.
    """
    key, *how = step.split(" ")
    training = next((one for one in trainings(running()) if one.model.key == key), None)
    if training is not None and training.owner == "tape":
        raise _refusal(
            "a DistributedGradientTape does not know the update that follows it",
            "Wrap the optimizer in hvd.DistributedOptimizer and use an ordinary tape",
        )
    if training is None or (optimizer := training.optimizer()) is None:
        raise _refusal("their Keras optimizer is not on this rank", "Keep it until join returns")
    if in_graph:
        raise _refusal("it is inside a tf.function", "Call join outside")
    where, with_loss, kinds = how
    if where == AGAIN:
        raise _refusal("one graph applies that optimizer several times", "Use a loop in the graph")
    given = [(v, k) for v, k in zip(training.named.values(), kinds, strict=True) if k != LEFT_OUT]

    def repeat(gradients: list[Any], loss: Any) -> None:
        if int(with_loss):
            optimizer._note_loss(loss)
        optimizer.apply_gradients(list(zip(gradients, (v for v, _ in given), strict=True)))

    # The values are arguments: a graph would merge the averages of equal constants, or fold them.
    run = (
        repeat if where == EAGER else import_module("tensorflow").function(repeat, autograph=False)
    )

    def follow() -> None:
        if training.overlap:
            training.overlap.source.is_following = True
        run([_zeros(training.framework, v, int(kind)) for v, kind in given], optimizer._last_loss())

    return follow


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

"""Announces each step with what a rank that is out of data needs to repeat it; see ``joining``."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import Any

from gossip_hvd.adapter.variables.training import VariablesTraining
from gossip_hvd.buffer.sampling import spread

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
    exchanges = training.active and model.base_method.needs.exchanges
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
    average_wait = training.average_wait

    def count() -> int:
        average_wait.begin_in_graph()
        return operations.step(step)

    with tf.control_dependencies(before):
        start = import_module("gossip_hvd.tensorflow.step_start").begin_step(model.key, values)
    start.ask(count)

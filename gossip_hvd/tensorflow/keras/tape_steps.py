"""Tells a tape of the optimizer that steps with its gradients, which decides how they may round."""

from __future__ import annotations

import weakref
from dataclasses import replace
from importlib import import_module
from typing import Any

from gossip_hvd.adapter.optimizer_facts import may_quantize
from gossip_hvd.adapter.registry import running
from gossip_hvd.adapter.variables.training import VariablesTraining, trainings
from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.diagnostics import diagnosing
from gossip_hvd.tensorflow.keras.examination import examine
from gossip_hvd.tensorflow.keras.unaveraged import stepping
from gossip_hvd.tensorflow.keras.versions import is_optimizer, version_of

_examined: weakref.WeakKeyDictionary[VariablesTraining, weakref.WeakSet[Any]]
_examined = weakref.WeakKeyDictionary()


@diagnosing("which optimizer a tape feeds")
def after_plain_step(optimizer: Any, *args: Any, **kwargs: Any) -> None:
    """Follow an ordinary optimizer's update, or its trace; a loss scaler may have skipped it."""
    if stepping.get() is not None or not session.is_initialized():
        return
    holder = getattr(optimizer, "_gossip_hvd_held_by", lambda: None)()
    if holder is not None and is_optimizer(holder, "LossScaleOptimizer"):
        return  # The scaler's own call follows.
    for tape in trainings(running()):
        is_open = tape.owner == "tape" and may_quantize(tape.model.options)
        if is_open and any(map(tape.trains, version_of(optimizer).trained(optimizer))):
            _examine_once(optimizer, tape)
            _count_step(tape)


def _examine_once(optimizer: Any, tape: VariablesTraining) -> None:
    known, model = _examined.setdefault(tape, weakref.WeakSet()), tape.model
    if optimizer not in known:
        known.add(optimizer)
        if (facts := examine(optimizer, model.base_method, model.options)).mixes_values:
            factory = model.factory
            factory.set_facts(replace(factory.facts, name=facts.name, mixes_values=True))


def _count_step(tape: VariablesTraining) -> None:
    unused = tape.model.unused
    if not (unused.is_on and framework().tracing()):
        unused.stepped()
    elif import_module("gossip_hvd.tensorflow.host_calls").must_stay_in_graph():
        unused.is_on = False  # XLA lets no step be counted.
    else:

        def count() -> float:
            unused.stepped()
            return 0.0

        import_module("gossip_hvd.tensorflow.step_start").ask_at_start(tape.model.key, count)

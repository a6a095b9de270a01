"""Finds the ``OptimizerFacts`` of an optimizer of Keras that are known before it is built.

``weight_copies.py`` and ``step_responses.py`` add the others.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, cast

from gossip_hvd.adapter.optimizer_facts import (
    OptimizerFacts,
    choose_rule,
    depends_on_rule,
    matching_rules,
    may_quantize,
    mixes_values,
)
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.methods import Method
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.sandbox import Sandbox
from gossip_hvd.tensorflow.keras.steps import outside_the_trace
from gossip_hvd.tensorflow.keras.unaveraged import step_of
from gossip_hvd.tensorflow.keras.versions import is_stock, unscaled, version_of

RULES = "SGD", "Adam", "AdamW", "Nadam"
"""The optimizers of Keras that methods treat in a way of their own."""


def examine(optimizer: Any, method: Method, options: EngineOptions) -> OptimizerFacts:
    """Return what a job with this method and these options must know; all ranks must call."""
    inner = unscaled(optimizer)
    name = type(inner).__name__
    rule, has_history = (name, True) if is_stock(inner) else ("", False)
    if not is_stock(inner) and len(nested(inner)) == 1 and depends_on_rule(method, options):
        kinds = {one: getattr(version_of(inner).keras.optimizers, one, None) for one in RULES}
        stock = {one: Sandbox(inner, kind) for one, kind in kinds.items() if kind}
        with outside_the_trace(), step_of(inner):
            rule, has_history = choose_rule(name, matching_rules(name, Sandbox(inner), stock))
    mixes = False
    if may_quantize(options) and rule not in RULES:
        with outside_the_trace(), step_of(inner):
            mixes = mixes_values(Sandbox(inner))
    return OptimizerFacts(name, rule, has_history, _momentum_of(inner), mixes_values=mixes)


def _momentum_of(optimizer: Any) -> float:
    """The optimizer's momentum or β₁; 0 if it has none, Nesterov's, or one that is no number."""
    if getattr(optimizer, "use_ema", False) and getattr(optimizer, "ema_overwrite_frequency", None):
        return 0.0  # Some of its steps are jumps, which no lead may multiply.
    found = getattr(optimizer, "beta_1", None)
    found = getattr(optimizer, "momentum", None) if found is None else found
    with suppress(Exception):  # It may be a function, or a variable inside a graph.
        return 0.0 if getattr(optimizer, "nesterov", False) else float(cast(float, found))
    return 0.0

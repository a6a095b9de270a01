"""What an optimizer does with mixed weights: its copies are mixed too, overwriting is refused.

A schedule-free optimizer steps on a copy, and pulls the weights towards it. Unmixed, the copies of
the nodes drift apart and take the replicas with them. Moving averages and Lookahead's slow weights
follow the mixed weights by themselves.

Most optimizers add to a weight. Ftrl and optimizers with master weights compute it from a state of
their own, which is not exchanged, so nodes would never agree.

A dry run finds both kinds: a twin with the same settings trains two equal weights, of which one is
moved after the first step. The user's class need not have a config, nor work on such weights: then
nothing is found.
"""

from __future__ import annotations

import weakref
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from gossip_hvd.adapter.variables.training import VariablesTraining
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.plan import WEIGHTS, of_method
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.diagnostics import diagnosing
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.sandbox import built_for, twin_of
from gossip_hvd.tensorflow.keras.versions import is_optimizer, is_stock, ops, version_of

_found_lists: weakref.WeakKeyDictionary[Any, list[str] | None] = weakref.WeakKeyDictionary()

KEPT = 0.01
"""A step that keeps a smaller part of the move overwrites the weight."""

STEPS, FADED = 12, 0.9
"""If a smaller part of the move is left after so many steps, something pulls the weight back."""

NEAR = 0.1
"""A copy differs from its weight by less than this part of the move."""


def copies_of(optimizer: Any, training: VariablesTraining) -> list[tuple[Any, Any]]:
    """Pairs of a variable and a copy of it, of a built optimizer and of those inside it.

    The default mixes none and refuses nothing, but its saved states have their places.
    """
    if needs_its_weights_kept(training):
        with suppress(*[ConfigError] if training.model.options.limit else []):
            return [
                (variable, copy)
                for one in nested(optimizer)
                for name in lists_of_copies(one)
                for variable, copy in _pairs(one, name)
                if copy is not None
            ]
    return []


def lists_of_copies(optimizer: Any) -> list[str]:
    """The attributes in which an optimizer keeps such copies, once it is built.

    Raises:
        ConfigError: if it keeps them in another way.
    """
    if is_optimizer(optimizer, "ScheduleFreeAdamW"):
        return ["_momentums"]
    if not is_stock(optimizer) and optimizer not in _found_lists and not framework().tracing():
        _found_lists[optimizer] = pulling_copies(optimizer)
    if (names := _found_lists.get(optimizer, [])) is None:
        raise _not_found(optimizer)
    return names


def _pairs(optimizer: Any, name: str) -> list[tuple[Any, Any]]:
    variables, copies = version_of(optimizer).trained(optimizer), getattr(optimizer, name, ())
    if not variables or len(copies) != len(variables):
        raise _not_found(optimizer)
    return list(zip(variables, copies, strict=True))


def _not_found(optimizer: Any) -> ConfigError:
    return ConfigError(
        f"the optimizer {type(optimizer).__name__} pulls the weights towards copies of its own, "
        "which must be mixed too, or the nodes would never agree. Let build() keep them in a list "
        "with an entry for each variable, or use method='allreduce'."
    )


@diagnosing("whether the optimizer keeps mixed weights")
def refuse_overwriting(optimizer: Any, training: VariablesTraining) -> None:
    """Raise if the optimizer would undo this gossip's rounds.

    Raises:
        ConfigError: names the optimizer and a way out.
    """
    if training.model.options.limit or not needs_its_weights_kept(training):
        return
    if training.model.options.is_auto_method:
        factory = training.model.factory  # Such a job goes on with all-reduce.
        name = next((type(one).__name__ for one in nested(optimizer) if _overwrites(one)), "")
        factory.set_facts(replace(factory.facts, overwriter=name or factory.facts.overwriter))
        return
    method = training.model.base_method
    for one in nested(optimizer):
        if _overwrites(one):
            raise ConfigError(
                f"the optimizer {type(one).__name__} computes the weights from a state of its own, "
                f"as with master weights: each step would overwrite what {method.name!r} "
                "has mixed, and the nodes would never agree. Use method='allreduce', or an "
                "optimizer that adds to the weights. Under the policies mixed_float16 and "
                "mixed_bfloat16 Keras needs no master weights."
            )
        if lists_of_copies(one) and training.owner == "tape":
            raise ConfigError(
                f"the optimizer {type(one).__name__} pulls the weights towards copies of its own, "
                "which a tape cannot mix, and the nodes would never agree. Use "
                "hvd.DistributedOptimizer with an ordinary tape, or method='allreduce'."
            )


def needs_its_weights_kept(training: VariablesTraining) -> bool:
    """Whether nodes agree only over several rounds, each going on from the one before."""
    nodes, method = training.model.session.roster.most_nodes, training.model.base_method
    timing = of_method(training.model.options.timing)
    ends_with_the_mean = nodes == 2 and method.averages_a_pair and timing == "atc"
    if ends_with_the_mean and training.optimizer() is not None:  # A tape mixes before the step.
        return False
    return nodes != 1 and method.needs.exchanges and WEIGHTS in method.writes


def _overwrites(optimizer: Any) -> bool:
    if is_optimizer(optimizer, "Ftrl"):
        return True
    if is_stock(optimizer):
        return False
    if _steps_on_copies(optimizer):
        return True
    # Some optimizers keep master weights only for narrow dtypes.
    return not framework().tracing() and any(
        overwrites(optimizer, dtype) for dtype in ("float32", "bfloat16")
    )


def _steps_on_copies(optimizer: Any) -> bool:
    """Whether an optimizer inside it was built for other variables than the model's."""
    own, *inner = (set(map(framework().key, version_of(o).trained(o))) for o in nested(optimizer))
    return bool(own) and not all(keys <= own for keys in inner)


def overwrites(optimizer: Any, dtype: str) -> bool:
    """Whether one step undoes the move."""
    with suppress(Exception):
        twin, pair = _after_a_move(optimizer, dtype)
        move = _distance(*pair)
        _step(twin, pair, 1e-4)
        return _distance(*pair) < KEPT * move
    return False


def pulling_copies(optimizer: Any) -> list[str] | None:
    """The lists of copies that take steps, ignore the move and undo it; None if not in lists."""
    with suppress(Exception):
        twin, pair = _after_a_move(optimizer, "float32")
        move = _distance(*pair)
        inner = {id(v) for one in nested(twin)[1:] for v in version_of(one).state(one)}
        copies = [
            (v, v + 0)
            for v in version_of(twin).state(twin)
            if id(v) not in inner and v.shape == (2, 2) and _distance(v, pair[0]) < NEAR * move
        ]
        for step in range(STEPS):
            _step(twin, pair, 0.1 if step % 2 else -0.12)
        stayed = {id(v) for v, before in copies if 0 < _distance(v, before) < NEAR * move}
        if _distance(*pair) < FADED * move and 2 * len(stayed) > len(copies):
            lists = {n: v for n, v in vars(twin).items() if isinstance(v, list) and len(v) == 2}
            return [name for name, two in lists.items() if {*map(id, two)} <= stayed] or None
    return []


def _after_a_move(optimizer: Any, dtype: str) -> tuple[Any, list[Any]]:
    twin = twin_of(optimizer)
    pair = built_for(twin, 10 * np.eye(2), dtype, "a", "b")
    _step(twin, pair, 0.1)
    pair[1].assign(-pair[0])
    return twin, pair


def _step(twin: Any, pair: list[Any], gradient: float) -> None:
    full = ops.cast(np.full((2, 2), gradient, np.float32), pair[0].dtype)
    version_of(twin).apply(twin, [full] * 2, pair)


def _distance(one: Any, other: Any) -> float:
    return float(np.abs(ops.convert_to_numpy(one - other).astype(np.float32)).max())

"""Refuses optimizers whose step overwrites what was mixed.

Most optimizers add to a weight. Ftrl and optimizers with master weights compute it from a state of
their own, which is not exchanged, so nodes would never agree. Moving averages, Lookahead and
schedule-free optimizers hold copies too, but they go on from the mixed weight.
"""

from __future__ import annotations

import logging
import weakref
from typing import Any

import keras
import numpy as np

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.nesting import nested

log = logging.getLogger("gossip_hvd")

KEPT = 0.01
"""A step that keeps a smaller part of a change to a weight overwrites the weight."""

_warned: weakref.WeakSet[Any] = weakref.WeakSet()
"""Optimizers whose drifting copy was named in a warning."""


def refuse_overwriting(optimizer: Any, gossip: Any) -> None:
    """Raise if the optimizer would undo this gossip's rounds.

    Raises:
        ConfigError: names the optimizer and a way out.
    """
    if not _needs_its_weights_kept(gossip):
        return
    for one in nested(optimizer):
        if _overwrites(one):
            raise ConfigError(
                f"the optimizer {type(one).__name__} computes the weights from a state of its own, "
                f"as with master weights: each step would overwrite what {gossip.method.name!r} "
                "has mixed, and the nodes would never agree. Use method='allreduce', or an "
                "optimizer that adds to the weights. Under the policies mixed_float16 and "
                "mixed_bfloat16 Keras needs no master weights."
            )
        _warn_of_drift(one, gossip)


def _warn_of_drift(optimizer: Any, gossip: Any) -> None:
    """Warn once of ``ScheduleFreeAdamW``: it goes on from mixed weights, but its copy does not."""
    drifts = isinstance(optimizer, getattr(keras.optimizers, "ScheduleFreeAdamW", ()))
    silent = gossip.model.session.world.rank or optimizer in _warned
    if drifts and not silent:
        _warned.add(optimizer)
        log.warning(
            "gossip_hvd: ScheduleFreeAdamW keeps a copy of the weights that %r does not mix. If "
            "the nodes' data differ, the copies drift apart, and the replicas come no closer than "
            "with Adam at a constant rate. Use AdamW with a falling rate, or method='allreduce'.",
            gossip.method.name,
        )


def _needs_its_weights_kept(gossip: Any) -> bool:
    """Whether nodes agree only over several rounds, each going on from the one before."""
    nodes, method = len(gossip.model.session.cluster.nodes), gossip.method
    ends_with_the_mean = (nodes, method.name, gossip.options.timing) == (2, "crossover", "atc")
    if ends_with_the_mean and gossip.optimizer() is not None:  # A tape mixes before the step.
        return False
    return nodes > 1 and method.name != "none" and WEIGHTS in method.writes


def _overwrites(optimizer: Any) -> bool:
    if isinstance(optimizer, keras.optimizers.Ftrl):
        return True
    if type(optimizer).__module__.startswith("keras."):
        return False
    if _steps_on_copies(optimizer):
        return True
    # Some optimizers keep master weights only for narrow dtypes.
    return not framework().tracing() and any(
        _twin_overwrites(optimizer, dtype) for dtype in ("float32", "bfloat16")
    )


def _steps_on_copies(optimizer: Any) -> bool:
    """Whether an optimizer inside it was built for other variables than the model's."""
    own, *inner = (set(map(framework().key, o._trainable_variables)) for o in nested(optimizer))
    return bool(own) and not all(keys <= own for keys in inner)


def _twin_overwrites(optimizer: Any, dtype: str) -> bool:
    """Try an optimizer with the same settings on two equal weights, of which one is changed."""
    try:
        twin = getattr(optimizer, "_original_class", type(optimizer)).from_config(
            optimizer.get_config()
        )
        if any(one in nested(optimizer) for one in nested(twin)):
            return False
        twin.gradient_accumulation_steps, twin.use_ema = None, False
        pair = [keras.Variable(np.eye(2) + 0.3, dtype=dtype, name=name) for name in "ab"]
        twin.build(pair)
        twin.apply([keras.ops.full((2, 2), 0.1, dtype)] * 2, pair)
        pair[1].assign(-pair[0])
        before = _distance(*pair)
        twin.apply([keras.ops.full((2, 2), 1e-4, dtype)] * 2, pair)
        return _distance(*pair) < KEPT * before
    except Exception:  # The user's class need not have a config, nor work on such weights.
        return False


def _distance(one: Any, other: Any) -> float:
    return float(np.abs(keras.ops.convert_to_numpy(one - other).astype(np.float32)).max())

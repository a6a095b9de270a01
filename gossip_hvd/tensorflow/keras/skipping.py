"""Keeps an optimizer that skips steps right while ``method="auto"`` gossips.

Keras averages gradients inside ``apply``, so only the optimizer can read the mean: one that holds
others, as ``LossScaleOptimizer`` does, or a script's own ``apply``. If one rank's gradient is not
finite, such an optimizer gets NaN on all ranks (``engine/finite_vote.py``).
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from gossip_hvd.adapter.variables.framework import DENSE
from gossip_hvd.adapter.variables.training import VariablesTraining
from gossip_hvd.auto.guards.skip_rate import SkipRate
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.versions import ops

APPLYING = {"apply", "apply_gradients", "_backend_apply_gradients", "_internal_apply_gradients"}
"""The methods in which an optimizer has all gradients, and may leave its step out."""


class _SkippingOptimizer:
    """What a model keeps from one step to the next.

    Attributes:
        is_bad: whether some rank's gradient of this step is known not to be finite.
    """

    def __init__(self) -> None:
        self.is_bad, self._iterations, self._skips = False, math.nan, SkipRate()

    def vote(self, training: VariablesTraining, bad: float, iterations: float) -> None:
        """Vote, and count the last step; so many of this rank's gradients are not finite."""
        model, engine = training.model, training.model.engine
        flags = partial(np.array, [bad > 0])
        found = model.vote_on_gradients(engine.reductions, flags, has_read=True)
        self.is_bad = found is not None and bool(found.any())
        if iterations > self._iterations:
            self._skips.stepped()
        self._iterations = iterations
        self._skips.reduced(engine, gossips=found is not None, counts=not self.is_bad)


_skipping: WeakKeyDictionary[VariablesTraining, _SkippingOptimizer] = WeakKeyDictionary()


def with_shared_overflow(
    optimizer: Any, gradients: Sequence[Any], variables: Sequence[Any]
) -> list[Any]:
    """Return the node's gradients, or NaN if those of any rank are not finite; may be traced."""
    training = optimizer._gossip_adapter
    may_gossip = training.active and training.model.traits.may_gossip
    may_gossip = may_gossip and training.model.options.is_auto_method
    if not (gradients and may_gossip and _may_skip(optimizer)):
        return [*gradients]
    skipping, framework = _skipping.setdefault(training, _SkippingOptimizer()), training.framework
    dense = dict(enumerate(map(partial(framework.of_kind, DENSE), gradients, variables)))
    bad = sum(1 - ops.cast(_is_finite(one), "float32") for one in dense.values())
    iterations = nested(optimizer)[-1].iterations
    training.call_on_host(partial(skipping.vote, training), [bad, ops.cast(iterations, "float64")])

    def not_finite() -> dict[int, Any]:
        return {i: one * math.nan for i, one in dense.items()}

    return [*framework.run_if(lambda: skipping.is_bad, not_finite, dense).values()]


def _is_finite(gradient: Any) -> Any:
    real = ops.abs(gradient) if "complex" in f"{gradient.dtype}" else gradient
    return ops.all(ops.isfinite(real))


def _may_skip(optimizer: Any) -> bool:
    bases = optimizer._original_class.__mro__
    own = [base for base in bases if not base.__module__.startswith(("keras.", "tf_keras."))]
    return len(nested(optimizer)) > 1 or any(APPLYING & vars(base).keys() for base in own)

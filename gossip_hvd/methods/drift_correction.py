"""The rules of ``drift_correction=True``, which keep the replicas of a gossip method together.

**A delayed node sends its weights ahead.** What it sends is mixed one step later, and momentum μ
repeats a part of the last step Δ meanwhile. So it sends the weights that it expects to have then:

    send     s ← x + a ;   a ← x
    step     y = x + Δ
    apply    a ← μ (y − a) = μ Δ ;   x ← y + Σⱼ wⱼ (sⱼ − s)

The mean over nodes is conserved whatever is sent. A chunk that the last round has not applied is
sent with a = 0. This costs no byte, and one array of the size of a rank's shard. Δ must not be
computed from s, since the error of quantization would then take back most of the gain.

**Nodes share Adam's second moment.** If they divide by different numbers, the mean of their steps
does not vanish where the mean gradient does. So some rounds are followed by a blocking exchange of
the second moment, with the same peers. More of them save more steps, so they come as often as 15 %
of the weights' bytes allow.

**The factor of** ``lr_correction`` **is limited** where a node's steps are long against its
weights, since they carry the replicas apart. ``engine/lr_correction/factor.py`` has that equation.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import GRADIENTS, VARIANCE, WEIGHTS, Round, Transfer, damped

AHEAD = "ahead"
"""The name of the array a."""

WITH_SECOND_MOMENT = ("Adam", "AdamW", "NAdam", "Nadam", "RAdam")
"""The optimizers whose second moment is known to be the mean square gradient of each weight."""

SECOND_MOMENT_DTYPE = "bfloat16"
"""In which the second moment travels; float16 lacks the range."""

PERIODS = {"": 7, "bfloat16": 7, "float16": 7, "int8": 17, "int6": 19, "int4": 31}
"""By the weights' ``wire_dtype``, the rounds between two exchanges of the second moment. They are
primes, so that a method whose peers or segments take turns has each turn in one of them."""

FIRST_ROUNDS = 1, 2, 4, 8, 16
"""After so many rounds it is exchanged too, since it is a mean of few gradients then."""

BELOW_ONE = 1 - 2**-7
"""Multiplies the peers' weights, so that a second moment stays positive in spite of rounding."""


@dataclass(frozen=True)
class DriftCorrection:
    """Says which of the rules a job uses; by default none.

    Attributes:
        momentum: μ; with 0 the weights are sent as they are.
        shares_second_moment: whether the optimizer's slot ``"variance"`` is exchanged.
        limits_factor: whether the factor of ``lr_correction`` is limited.

    Example:
        >>> from gossip_hvd.methods.drift_correction import DriftCorrection
        >>> DriftCorrection.for_optimizer("SGD", momentum=0.5)
        DriftCorrection(momentum=0.5, shares_second_moment=False, limits_factor=True)
    """

    momentum: float = 0.0
    shares_second_moment: bool = False
    limits_factor: bool = False

    @classmethod
    def for_optimizer(
        cls, name: str, momentum: float, *, corrected: bool = True
    ) -> DriftCorrection:
        """Return the rules for an optimizer with this name, and this momentum or β₁.

        ``corrected`` is False for a job without ``lr_correction``.
        """
        # With 7 bits μ is exact in every dtype, so that NumPy and a GPU get the same products.
        return cls(round(128 * momentum) / 128, name in WITH_SECOND_MOMENT, corrected)

    def __bool__(self) -> bool:
        return bool(self.momentum or self.shares_second_moment or self.limits_factor)

    @property
    def slots(self) -> tuple[str, ...]:
        """The payload slots that it exchanges beside those of the method."""
        return (VARIANCE,) if self.shares_second_moment else ()

    def of_method(self, method: Method) -> DriftCorrection:
        """Return the rules that hold while a job has this method."""
        return self if self and can_correct_drift(method) else DriftCorrection()

    def second_moment_round(self, done: Round, wire_dtype: str | None) -> Round | None:
        """Return the exchange of the second moment that follows a round; None if none is due."""
        count = done.number + 1
        if not self.shares_second_moment:
            return None
        if count % period_of(wire_dtype) and count not in FIRST_ROUNDS:
            return None
        stages = tuple(
            replace(stage, sends=_of_variance(stage.sends), receives=_of_variance(stage.receives))
            for stage in done.stages
            if stage.rule == "mix"
        )
        return damped(Round(done.number, stages), BELOW_ONE)


def period_of(wire_dtype: str | None) -> int:
    """Return the entry of ``PERIODS``; the longest for a codec that has none."""
    of_weights, _, _ = (wire_dtype or "").partition("+")
    return PERIODS.get(of_weights, max(PERIODS.values()))


def _of_variance(transfers: tuple[Transfer, ...]) -> tuple[Transfer, ...]:
    return tuple(replace(one, slot=VARIANCE) for one in transfers if one.slot == WEIGHTS)


def can_correct_drift(method: Method) -> bool:
    """Return whether a method's gossip is x ← W x on the weights, and nothing else."""
    only_weights = {*method.writes} <= {WEIGHTS, GRADIENTS} and method.needs.gossiped == (WEIGHTS,)
    return method.linear and not method.hooks and only_weights


def require_no_staleness(staleness: int) -> None:
    """Raise ConfigError for a job whose rounds may be more than one step late."""
    if staleness:
        raise ConfigError(
            f"drift_correction with staleness={staleness}: it expects each round to be mixed in "
            "the next step. Use one of the two options."
        )


def has_same_chunks(one: Round, other: Round) -> bool:
    """Return whether two rounds send and receive each segment equally often."""

    def units(plan: Round) -> list[list[int]]:
        ends = (some for stage in plan.stages for some in (stage.sends, stage.receives))
        return [[transfer.unit for transfer in some] for some in ends]

    return units(one) == units(other)


def send_ahead(ahead: Any, weights: Any) -> Any:
    """Return s = x + a, and set a ← x; for arrays or tensors."""
    sent = weights + ahead
    ahead[...] = weights
    return sent


def learn_step(ahead: Any, stepped: Any, momentum: float) -> None:
    """Set a ← μ (y − a), for arrays or tensors; equal infinities do not differ."""
    step = stepped - ahead
    step[stepped == ahead] = 0
    step *= momentum
    ahead[...] = step

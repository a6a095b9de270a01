"""What differs between the timings of a round; ``Flight`` and ``StageRun`` only read these rules.

timing            chunks are admitted         applying starts        what travels
blocking          after the step              at once               the values, where they lie
backward          as gradients become ready   after the step        a prediction
backward, a mean  the same                    after backward        the gradients, where they lie
delayed           as the last round applies    after the next step   a snapshot
"""

from __future__ import annotations

from dataclasses import dataclass

from gossip_hvd.methods.plan import BACKWARD, BLOCKING, DELAYED, Round


@dataclass(frozen=True, slots=True)
class TimingRules:
    """Says how a round of one timing is run.

    Attributes:
        starts_in_backward: whether chunks are admitted as backward finishes their gradients.
        sends_prediction: whether it sends the weights that the step is expected to give.
        ends_in_next_step: whether it sends a snapshot, and travels while the next step computes.
    """

    starts_in_backward: bool = False
    sends_prediction: bool = False
    ends_in_next_step: bool = False

    @property
    def applies_difference(self) -> bool:
        """Whether the weights change after they are sent, so that x ← x + Σ w (received − sent)."""
        return self.sends_prediction or self.ends_in_next_step


def rules_for(timing: str, plan: Round) -> TimingRules:
    """Return the rules of a round with this timing and plan."""
    return {
        BLOCKING: TimingRules(),
        BACKWARD: TimingRules(starts_in_backward=True, sends_prediction=not plan.is_mean),
        DELAYED: TimingRules(ends_in_next_step=True),
    }[timing]

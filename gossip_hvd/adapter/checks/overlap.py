"""Warns once of a job that is meant to overlap with backward, and blocks in most steps."""

from __future__ import annotations

from gossip_hvd.auto.sampling.check import Check

SURPLUS = 12
"""So many more steps must have blocked than overlapped, counted from the best point so far."""

OTHER_TIMINGS = (
    " timing='delayed' overlaps with the next step instead, and timing='blocking' hides this "
    "warning."
)


class Overlap(Check):
    """Counts the steps that send most of the model only after backward."""

    topic = "overlap"
    _surplus = 0

    def on_backward(self, blocked_by: str) -> None:  # noqa: D102
        if self.sampler.chooses_method and not self.sampler.all_reduces:
            return  # The job has measured this gossip, and has chosen its timing itself.
        self._surplus = max(0, self._surplus + (1 if blocked_by else -1))
        if self._surplus == SURPLUS and blocked_by:
            advice = "" if self.sampler.chooses_method else OTHER_TIMINGS
            self.warn(
                f"most steps do not overlap with backward, since {blocked_by}. Results are right, "
                f"but each step waits for the whole exchange.{advice}"
            )

"""Warns of a loop that makes several rounds for each step."""

from __future__ import annotations

from gossip_hvd.advice import either
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.hyperparameters import Reading

HABIT = 3
"""So many steps in a row with several rounds each are the loop's way, not skipped steps."""


class SurplusRounds(Check):
    """Counts on rank 0 the reductions between two steps."""

    topic, may_rest = "surplus rounds", True
    _in_a_row = _last_step = 0

    def start(self) -> bool:  # noqa: D102
        return super().start() and self.sampler.exchanges and not self.sampler.session.world.rank

    def on_step(self, reading: Reading | None) -> None:  # noqa: D102
        sampler, n = self.sampler, self.sampler.reductions_in_step
        before = self._in_a_row if sampler.steps == self._last_step + 1 else 0
        # A loop's way shows under all-reduce; what auto's gossip adds to it are skipped steps.
        may_be_skips = sampler.chooses_method and not sampler.all_reduces
        self._in_a_row = before + 1 if n > 1 and not may_be_skips else 0
        self._last_step = sampler.steps
        if self._in_a_row != HABIT:
            return
        remedy = either(
            horovod=f"pass backward_passes_per_step={n} to DistributedOptimizer; or run the passes "
            "that need no exchange within optimizer.gossip.no_sync()",
            attach="run all passes of a step but its last within model.no_sync(), or "
            "optimizer.gossip.no_sync()",
        )
        self.warn(
            f"{n} backward passes for one optimizer.step() make {n} rounds, so a step sends "
            f"{n} times the bytes. To accumulate gradients, {remedy}."
        )

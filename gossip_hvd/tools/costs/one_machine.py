"""Compares a whole run on several machines with a run to the same loss on one of them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from gossip_hvd.auto.steps_needed import multiple_on
from gossip_hvd.quantities import figure

STEPS_ALONE = {1: 1.0, 2: 1.6, 4: 2.5, 8: 3.5, 16: 5.1}
"""By number of machines, the multiple of all-reduce's steps that one machine needs for its loss.

Each machine keeps its batch and the learning rate that is best for one. These are means over the
three tasks of the ``machines_*`` studies in ``benchmarks/results/studies``.
"""

STEP_OVERHEAD = 0.02
"""Seconds that Python and waiting for the slower machine add to a step, whatever the model's size.

The predictions of single steps leave them out, since they hardly change the order of the choices.
This is a low estimate of what ``attach`` adds to one machine's step for a model of a few megabytes,
on a fast link and with a core for each rank (``benchmarks/step_cost.py``).
"""


@dataclass(frozen=True)
class OneMachine:
    """A run on several machines against a run to the same loss on one.

    Attributes:
        machines: how many train together.
        compute: seconds of a step on one machine alone.
        step: the predicted seconds of a step on all machines, without ``STEP_OVERHEAD``.
        steps: the multiple of all-reduce's steps that they need.
        worth: if they differ in speed, the multiple of the fastest one's samples that they have in
            a step of its length.

    Example:
        >>> from gossip_hvd.tools.costs.one_machine import OneMachine
        >>> OneMachine(machines=4, compute=1.0, step=1.98, steps=1.0).speedup
        1.25
    """

    machines: int
    compute: float
    step: float
    steps: float
    worth: float | None = None

    @property
    def steps_alone(self) -> float:
        """The multiple of all-reduce's steps that one machine is assumed to need."""
        return multiple_on(STEPS_ALONE, self.worth or self.machines)

    @property
    def speedup(self) -> float:
        """The seconds of one machine's run, divided by those of the run on all."""
        return self.steps_alone * self.compute / (self.steps * (self.step + STEP_OVERHEAD))

    @property
    def best_speedup(self) -> float:
        """The speedup of a task for which n times the batch is worth n times the steps."""
        return self.speedup * (self.worth or self.machines) / self.steps_alone

    @property
    def is_faster(self) -> bool:
        """Whether one machine reaches the loss sooner."""
        return self.speedup < 1

    @property
    def verdict(self) -> str:
        """One sentence that says which is faster."""
        if self.is_faster:
            return (
                f"Stay on one machine: these {self.machines} would reach the same loss only about "
                f"{figure(self.speedup, 2)} times as fast."
            )
        return (
            f"These {self.machines} machines reach the same loss about {figure(self.speedup, 2)} "
            f"times as fast as {'the fastest ' * bool(self.worth)}one."
        )

    @property
    def assumption(self) -> str:
        """What the verdict rests on, and the speedup without that assumption."""
        most = max(STEPS_ALONE)
        measured = f" with {most} machines, the most that were tried" * (self.machines > most)
        batches = "batches are divided by speed" if self.worth else "each machine keeps its batch"
        return (
            f"This assumes that {batches}, that this choice needs "
            f"{self.steps:.3g} times the steps of all-reduce, and that one machine needs "
            f"{self.steps_alone:.2g} times, as on three small tasks{measured}. If your task gains "
            f"in full from the larger batch, they are {figure(self.best_speedup, 2)} times as fast "
            f"as one. A step is charged {1e3 * STEP_OVERHEAD:.0f} ms of fixed costs; starting and "
            "merging are not counted."
        )

    def plain(self) -> dict[str, Any]:
        """Return values for JSON."""
        return {
            "is_faster": self.is_faster,
            "speedup": self.speedup,
            "best_speedup": self.best_speedup,
            "steps_alone": self.steps_alone,
            "steps": self.steps,
            "reason": f"{self.verdict} {self.assumption}",
        }

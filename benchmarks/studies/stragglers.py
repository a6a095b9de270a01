"""What the options against late machines cost: one peer in a step, and delayed timing.

Their values do not depend on who is late, so the runs have no delays. A second run of 1.25 times
the steps converts a higher loss into further steps, which the table of choices counts.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from benchmarks.studies.contract import Found
from benchmarks.studies.grid import Cell, Claim, Grid
from benchmarks.studies.timings import AWC, TIMINGS, WHERE

STEPS, MORE_STEPS = 600, 750
USUAL, LONGER = f"{STEPS} steps", f"{MORE_STEPS} steps"
ALLREDUCE, DEFAULT = "all-reduce", "Crossover-SGD"
ONE_PEER, DELAYED, BOTH = "one peer", "delayed", "one peer, delayed"


class Stragglers(Grid):
    """A grid with one given learning rate, which also shows the steps for Crossover-SGD's loss."""

    @property
    def cells(self) -> list[Cell]:
        """All cells but the longer all-reduce, which no comparison needs."""
        return [cell for cell in super().cells if cell != (ALLREDUCE, LONGER)]

    def rate_of(self, cell: Cell, found: Found) -> tuple[float, bool]:
        """The rate that ``scaling`` and ``timings`` have found best for all their methods."""
        return self.rate, True

    def steps_needed(self, method: str, found: Found, than: str = DEFAULT) -> float:
        """The multiple of the steps in which a method reaches another one's merged test loss.

        The loss is taken to fall linearly in the logarithm of the steps.
        """
        usual, longer = (self._loss((method, one), found) for one in (USUAL, LONGER))
        behind = usual - self._loss((than, USUAL), found)
        return float((MORE_STEPS / STEPS) ** (behind / (usual - longer)))

    def table(self, found: Found) -> list[Sequence[str]]:
        """The table of a grid, with the multiples of the steps once all runs are made."""
        head, baseline, *rows = super().table(found)
        if self.wanted(found):
            return [head, baseline, *rows]
        others = ALLREDUCE, DEFAULT
        return [
            [*head, *(f"steps for the loss of {than}" for than in others)],
            [*baseline, "–", "–"],
            *(
                [*row, *(f"{self.steps_needed(row[0], found, than):.2f}" for than in others)]
                for row in rows
            ),
        ]

    def _loss(self, cell: Cell, found: Found) -> float:
        return statistics.fmean(found[key]["merged_loss"][-1] for key in self.keys(cell, found))

    def _key(self, cell: Cell, rate: float, seed: int) -> str:
        if cell == (DELAYED, USUAL):  # That study has made these runs.
            return TIMINGS._key((AWC, WHERE), rate, seed)
        return super()._key(cell, rate, seed)


STRAGGLERS = Stragglers(
    title="The options against late machines",
    about="The task of `scaling` on 16 nodes, with its best learning rate. *One peer* is "
    '`segments="one"`. Each option also runs for 1.25 times the steps, which converts its higher '
    "test loss into the further steps that the table of choices counts. The ten seeds were fixed "
    "before the first run.",
    common="--problem fashion --model small",
    axis="steps",
    rate=0.2,
    conditions={
        f"{steps} steps": f"--steps {steps} --every {steps} --decay cosine --nodes 16 --batch 64"
        for steps in (STEPS, MORE_STEPS)
    },
    methods={
        ALLREDUCE: "--method allreduce",
        DEFAULT: "--method crossover",
        ONE_PEER: "--method crossover --segments one",
        DELAYED: "--method crossover --timing awc",
        BOTH: "--method crossover --segments one --timing awc",
    },
    claims=(
        *(
            Claim(
                f"*{name.capitalize()}* is at most 0.3 points behind {than}.",
                (name, USUAL),
                (than, USUAL),
                -0.3,
            )
            for than in (DEFAULT, ALLREDUCE)
            for name in (ONE_PEER, DELAYED, BOTH)
        ),
        Claim(
            "With 1.25 times the steps, *one peer, delayed* is as accurate as Crossover-SGD.",
            (BOTH, LONGER),
            (DEFAULT, USUAL),
        ),
    ),
)

"""Does ``recipe="accurate"`` give all-reduce's result, and how many bits does each method send?"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path

from benchmarks.studies.contract import Found
from benchmarks.studies.grid import Cell, Claim, Grid
from benchmarks.studies.large_batches import LARGE, LARGE_BATCHES, LARGEST
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from benchmarks.studies.recipe import RECIPE, RECIPES, WHERE
from benchmarks.studies.text import TEXT, Text

ALLREDUCE, ATC, AWC = "all-reduce", "accurate", "accurate, AWC"
BOTH = {ALLREDUCE: "--method allreduce", ATC: "--recipe accurate"}


@dataclass(frozen=True)
class Priced(Grid):
    """A grid that shows each score beside the bits that were sent for it."""

    one_rate: bool = True

    def bits(self, cell: Cell, found: Found) -> float:
        """What a node sends for each weight and step; all-reduce sends 64 (n − 1)/n."""
        words = self.keys(cell, found)[0].split()
        nodes = int(words[words.index("--nodes") + 1])
        own, baseline = (
            statistics.fmean(found[key]["sent"][-1] for key in self.keys(c, found) if key in found)
            for c in (cell, (self.baseline, cell[1]))
        )
        return own / baseline * 64 * (nodes - 1) / nodes

    def table(self, found: Found) -> list[Sequence[str]]:
        """A row for each cell: its difference from the baseline, seed by seed, and its bits."""
        above = f"{self.unit} above {self.baseline}"
        rows: list[Sequence[str]] = [["", above, "bits a weight and step", "seeds"]]
        for name, cell in self._named().items():
            if interval := self.above_baseline(*cell, found):
                shown = (interval if self.sign > 0 else -interval).text()
                score = "" if cell[0] == self.baseline else shown
                rows.append([name, score, f"{self.bits(cell, found):.3g}", f"{interval.count}"])
            else:
                rows.append([name, "not run", "", ""])
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw each difference from the baseline over the bits, with its 95 % interval."""
        styles = zip(cycle(COLOURS), cycle(MARKERS[:-1]))
        with picture(path, (10, 4.8)) as axes:
            for name, cell in self._named().items():
                if interval := self.above_baseline(*cell, found):
                    colour, marker = next(styles)
                    point = self.bits(cell, found), self.sign * interval.mean, interval.half
                    axes.errorbar(*point, fmt=marker, color=colour, capsize=3, label=name)
            axes.axhline(0, color="black", linewidth=1)
            axes.set_xlim(left=0)
            axes.set_xlabel("bits that a node sends for each weight and step")
            axes.set_ylabel(f"{self.unit} above {self.baseline}")
            axes.set_title(self.title)
            axes.legend(frameon=False, loc="center left", bbox_to_anchor=(1, 0.5))

    def _named(self) -> dict[str, Cell]:
        several = len(self.conditions) > 1
        return {
            f"{method}, {condition}" if several else method: (method, condition)
            for condition in self.conditions
            for method in self.methods
        }


@dataclass(frozen=True)
class PricedText(Priced, Text):
    """The same for the loss on text."""

    unit: str = TEXT.unit
    sign: int = TEXT.sign
    rate: float = TEXT.rate


ACCURATE = Priced(
    title="Accuracy against bits",
    about="64 nodes with batches of 16 pictures take 600 steps, all with the learning rate that is "
    "best for all-reduce. *Accurate* is [the recipe](methods.md#the-recipe-accurate), which was "
    "chosen with other seeds. Bits include its first rounds, and rows that travel again in full.",
    next_steps="more seeds.",
    common=RECIPE.common,
    rate=RECIPE.rate,
    tuning=RECIPE.tuning,
    conditions=RECIPE.conditions,
    methods={
        **BOTH,
        AWC: "--recipe accurate --timing awc",
        "pull": "--method pull",
        **{n: RECIPES[n] for n in ("Crossover", "two peers", "all-reduce early")},
        "averaged momentum": RECIPES["averaged momentum"],
        "averaged momentum, 4 bits": f"{RECIPES['averaged momentum']} --wire-dtype int4+int4",
    },
    claims=(
        *(
            Claim(
                f"With 64 nodes and {timing} the recipe is at most 0.3 points behind all-reduce.",
                (name, WHERE),
                (ALLREDUCE, WHERE),
                -0.3,
            )
            for name, timing in ((ATC, "ATC"), (AWC, "AWC"))
        ),
        Claim("Pull makes Crossover-SGD more accurate.", ("pull", WHERE), ("Crossover", WHERE)),
        Claim(
            "Weights and momentum in 4 bits cost at most 0.3 points.",
            ("averaged momentum, 4 bits", WHERE),
            ("averaged momentum", WHERE),
            -0.3,
        ),
    ),
)

NODES = {"4 nodes": "--nodes 4", "16 nodes": "--nodes 16"}
RARE = {
    "DiLoCo, H = 100": "--method diloco",
    "GASLoC, H = 25, 4 bits": "--method gasloc --option period=25 --wire-dtype int4",
}

ACCURATE_TEXT = PricedText(
    title="The recipe on text",
    about="The task of [a transformer on text](#a-transformer-on-text), with Adam, and the "
    "learning rate that is best for all-reduce.",
    next_steps="more seeds.",
    common=TEXT.common,
    conditions=NODES,
    methods=BOTH,
    claims=tuple(
        Claim(
            f"With {nodes} the recipe's loss is at most 0.01 above that of all-reduce.",
            (ATC, nodes),
            (ALLREDUCE, nodes),
            -10,
        )
        for nodes in NODES
    ),
)

ACCURATE_BATCHES = Priced(
    title="The recipe at large batches",
    about="The task of [large batches](#large-batches), with the learning rate that is best for "
    f"all-reduce. At {LARGEST} there are only 18 steps, so the recipe is all-reduce throughout.",
    next_steps="more seeds, and more steps.",
    common=LARGE_BATCHES.common,
    conditions={size: LARGE_BATCHES.conditions[size] for size in (LARGE, LARGEST)},
    methods=BOTH,
    claims=tuple(
        Claim(
            f"At a batch of {size} the recipe is at least as accurate as all-reduce.",
            (ATC, size),
            (ALLREDUCE, size),
            -0.01,  # one picture of the test
        )
        for size in (LARGE, LARGEST)
    ),
)

OUTER = PricedText(
    title="Outer optimizers on text",
    about="The task of [a transformer on text](#a-transformer-on-text), with a hundredth of "
    "all-reduce's bytes or less. The outer optimizers have their defaults, and the 300 steps hold "
    "only 3 or 12 of their steps.",
    next_steps="more steps, and outer optimizers that are tuned.",
    common=TEXT.common,
    conditions=TEXT.conditions,
    methods={ALLREDUCE: BOTH[ALLREDUCE], **RARE},
    claims=tuple(
        Claim(
            f"{name}: the loss is at most 0.06, or 2.8 %, above that of all-reduce.",
            (name, "4 nodes"),
            (ALLREDUCE, "4 nodes"),
            -60,
        )
        for name in RARE
    ),
)

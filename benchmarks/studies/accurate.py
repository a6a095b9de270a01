"""Does ``recipe="accurate"`` give all-reduce's result, and how many bits does each method send?"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any

from benchmarks.studies.contract import Found
from benchmarks.studies.grid import Cell, Claim, Grid
from benchmarks.studies.large_batches import LARGE, LARGE_BATCHES, LARGEST
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from benchmarks.studies.recipe import RECIPE, RECIPES, WHERE
from benchmarks.studies.text import TEXT, Text

ALLREDUCE, ROUNDED, FOUR = "all-reduce", "accurate", "accurate, 4 bits"
ATC, AWC = "decentralized", "decentralized, AWC"
BOTH = {ALLREDUCE: "--method allreduce", ROUNDED: "--recipe accurate"}
ROTATED, TWO_BITS = "rotated, 2 bits", "--method rotated_allreduce"
ALL = {**BOTH, ATC: "--recipe decentralized"}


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

    def rate_of(self, cell: Cell, found: Found) -> tuple[float, bool]:
        """All conditions have one global batch, so all-reduce has one best rate."""
        return super().rate_of((cell[0], next(iter(self.conditions))), found)


class FixedRate(PricedText):
    """The same with a learning rate that is given."""

    def rate_of(self, cell: Cell, found: Found) -> tuple[float, bool]:
        """The rate is not tuned."""
        return self.rate, True


class FineTuning(FixedRate):
    """The same for a pretrained model."""

    def trained(self, key: str) -> Any:
        """Fine-tune once; only this study needs ``transformers``."""
        from benchmarks.studies.bert import fine_tuned

        return fine_tuned(key)


def same_loss(*conditions: str, of: str = ROUNDED) -> tuple[Claim, ...]:
    """The claims that the recipe loses next to nothing."""
    text = "With {} the loss of *{}* is at most 0.01 above that of all-reduce."
    return tuple(Claim(text.format(c, of), (of, c), (ALLREDUCE, c), -10) for c in conditions)


ACCURATE = Priced(
    title="Accuracy against bits",
    about="64 nodes with batches of 16 images take 600 steps, all with the learning rate that is "
    "best for all-reduce. *Accurate* and *decentralized* are "
    "[the recipes](../../docs/reference/choosing.md#recipes), "
    "which were chosen with other seeds. The first is a rounded all-reduce; the second is "
    "gossip. *Rotated* is "
    "[`rotated_allreduce`](../../docs/reference/methods.md#rotated_allreduce). "
    "Bits include scales, first rounds, and rows that travel again in full.",
    common=RECIPE.common,
    rate=RECIPE.rate,
    tuning=RECIPE.tuning,
    conditions=RECIPE.conditions,
    methods={
        **BOTH,
        FOUR: "--recipe accurate --option bits=4",
        ROTATED: TWO_BITS,
        ATC: ALL[ATC],
        AWC: "--recipe decentralized --timing awc",
        "pull": "--method pull",
        **{n: RECIPES[n] for n in ("Crossover", "two peers", "all-reduce early")},
        "averaged momentum": RECIPES["averaged momentum"],
        "averaged momentum, 4 bits": f"{RECIPES['averaged momentum']} --wire-dtype int4+int4",
    },
    claims=(
        *(
            Claim(
                f"With 64 nodes *{name}* is at most 0.3 points behind all-reduce.",
                (name, WHERE),
                (ALLREDUCE, WHERE),
                -0.3,
            )
            for name in (ROUNDED, FOUR, ROTATED, ATC, AWC)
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

NODES = {"4 nodes": "--nodes 4", "16 nodes": "--nodes 16 --batch 2"}
RARE = {
    "DiLoCo, H = 100": "--method diloco",
    "GASLoC, H = 25, 4 bits": "--method gasloc --option period=25 --wire-dtype int4",
}

ACCURATE_TEXT = PricedText(
    title="The recipe on text",
    about="The task of [a transformer on text](#a-transformer-on-text), with Adam, and the "
    "learning rate that is best for all-reduce. The 32 pieces of a step are divided among 4 "
    "or 16 nodes.",
    common=TEXT.common,
    conditions=NODES,
    methods=ALL,
    claims=same_loss(*NODES),
)

PRETRAINED = FineTuning(
    title="The recipe on a pretrained model",
    about="Google's smallest BERT (`google/bert_uncased_L-2_H-128_A-2`) learns to guess hidden "
    "tokens in Python's language reference: 40 steps of Adam with 32 pieces of 32 tokens. All "
    "layers are trained; tokens that the text lacks are taken out of the model. Both methods have "
    "the learning rate 0.001, which was not tuned.",
    common="--steps 40 --decay cosine",
    rate=1e-3,
    seeds=5,
    conditions={"4 nodes": "--nodes 4 --batch 8", "8 nodes": "--nodes 8 --batch 4"},
    methods={**BOTH, ROTATED: TWO_BITS},
    claims=tuple(
        claim for of in (ROUNDED, ROTATED) for claim in same_loss("4 nodes", "8 nodes", of=of)
    ),
)

ACCURATE_BATCHES = Priced(
    title="The recipe at large batches",
    about="The task of [large batches](#large-batches), with the learning rate that is best for "
    f"all-reduce. At {LARGEST} there are only 18 steps, so *decentralized* is all-reduce "
    "throughout. The first limit is one picture of the test, the second that of the study with 64 "
    "nodes. The number of seeds, 200, and the second limit depend on the results of the first 10 "
    "and 40 seeds.",
    common=LARGE_BATCHES.common,
    seeds=200,
    conditions={size: LARGE_BATCHES.conditions[size] for size in (LARGE, LARGEST)},
    methods=ALL,
    claims=tuple(
        Claim(
            f"At a batch of {size} *accurate* is {how}.", (ROUNDED, size), (ALLREDUCE, size), limit
        )
        for how, limit in (
            ("at least as accurate as all-reduce", -0.01),
            ("at most 0.3 points behind all-reduce", -0.3),
        )
        for size in (LARGE, LARGEST)
    ),
)

OUTER = PricedText(
    title="Outer optimizers on text",
    about="The task of [a transformer on text](#a-transformer-on-text), with a hundredth of "
    "all-reduce's bytes or less. The outer optimizers have their defaults, and the 300 steps hold "
    "only 3 or 12 of their steps.",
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

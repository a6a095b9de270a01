"""Does ``timing="backward"`` learn as well as blocking, if clipping spoils its predictions?"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.studies.claims import Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.grid import Cell, Claim, Grid
from benchmarks.studies.pictures import COLOURS, picture
from benchmarks.studies.text import TEXT, Text

BLOCKING, BACKWARD = "blocking", "backward"
METHODS = {timing: f"--method crossover --timing {timing}" for timing in (BLOCKING, BACKWARD)}
FIXED = "The numbers of seeds and steps were fixed before the first run."


@dataclass(frozen=True)
class Clipped(Grid):
    """Both timings with a given learning rate; it also shows how many steps were clipped."""

    def rate_of(self, cell: Cell, found: Found) -> tuple[float, bool]:
        """The rate is not tuned."""
        return self.rate, True

    def table(self, found: Found) -> list[Sequence[str]]:
        """For each condition, the results of blocking, and the differences of paired seeds."""
        head = ["", "seeds", "steps clipped", "predicted", "test loss, blocking"]
        rows: list[Sequence[str]] = [
            [*head, "backward − blocking", "accuracy in %, blocking", "backward − blocking"]
        ]
        for condition in self.conditions:
            keys = zip(*(self.keys((timing, condition), found) for timing in METHODS), strict=True)
            pairs = [(found[a], found[b]) for a, b in keys if a in found and b in found]
            if not pairs:
                rows.append([condition, "not run", *[""] * 6])
                continue
            row = [condition, f"{len(pairs)}"]
            for name in ("clipped", "predicted"):
                row.append(f"{100 * statistics.fmean(b[name][-1] for _, b in pairs):.0f} %")
            for name, factor, digits in (("merged_loss", 1, 4), ("merged_accuracy", 100, 2)):
                mean = factor * statistics.fmean(a[name][-1] for a, _ in pairs)
                above = Interval.of([factor * (b[name][-1] - a[name][-1]) for a, b in pairs])
                row += [f"{mean:.{digits}f}", above.text(digits)]
            rows.append(row)
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw each difference from blocking with its 95 % interval, and the limit of the claim."""
        with picture(path) as axes:
            for place, condition in enumerate(self.conditions):
                if above := self.above_baseline(BACKWARD, condition, found):
                    point = self.sign * above.mean, place
                    axes.errorbar(*point, xerr=above.half, fmt="o", color=COLOURS[0], capsize=4)
            limit = self.sign * self.claims[0].limit
            axes.axvline(0, color="black", linewidth=1)
            axes.axvline(limit, color=COLOURS[1], linestyle="--", label="limit")
            axes.set_yticks(range(len(self.conditions)), list(self.conditions))
            axes.set_ylim(-1, len(self.conditions))
            axes.set_xlabel(f"backward − blocking, {self.unit}")
            axes.set_title(self.title)
            axes.legend(frameon=False)


class ClippedText(Clipped, Text):
    """The same for the loss on text."""


CLIPPED_IMAGES = Clipped(
    title="Overlap with backward, with clipping",
    about="Crossover-SGD on 64 nodes with batches of 16 images, for 600 steps of SGD. Each node "
    'clips its gradient to the norm 1, which spoils the predictions of `timing="backward"`, in '
    f"88 % of the steps. The learning rate is 0.2, the best one without clipping. {FIXED}",
    common="--problem fashion --model small --steps 600 --every 600 --decay cosine --clip 1",
    rate=0.2,
    seeds=20,
    conditions={"64 nodes": "--nodes 64 --batch 16"},
    methods=METHODS,
    claims=(
        Claim(
            "With 64 nodes *backward* is at most 0.2 points behind *blocking*.",
            (BACKWARD, "64 nodes"),
            (BLOCKING, "64 nodes"),
            -0.2,
        ),
    ),
)

NODES = {"4 nodes": "--nodes 4 --batch 8", "16 nodes": "--nodes 16 --batch 2"}

CLIPPED_TEXT = ClippedText(
    title="Overlap with backward, with clipping and AdamW",
    about="The same for a transformer on text: 120 steps of AdamW with a learning rate that falls "
    f"linearly from 0.008, and clipping to the norm 0.25, which acts in all steps. {FIXED}",
    common="--problem text --steps 120 --every 120 --optimizer adamw --betas 0.8 0.95 "
    "--decay linear --clip 0.25",
    rate=8e-3,
    seeds=9,
    unit=TEXT.unit,
    sign=TEXT.sign,
    conditions=NODES,
    methods=METHODS,
    claims=tuple(
        Claim(
            f"With {nodes} the loss of *backward* is at most 0.01 above that of *blocking*.",
            (BACKWARD, nodes),
            (BLOCKING, nodes),
            -10,
        )
        for nodes in NODES
    ),
)

"""How much time overlap, staleness and narrow wires save, and how much accuracy they cost."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path

from benchmarks.studies.contract import Found
from benchmarks.studies.grid import Claim, Grid
from benchmarks.studies.pictures import COLOURS, MARKERS, picture

WHERE = "16 nodes"
AWC = "during the next step (AWC)"


class Timings(Grid):
    """A grid that also shows modelled seconds and bytes."""

    def table(self, found: Found) -> list[Sequence[str]]:
        """The table of a grid, with two more columns."""
        head, *rows = super().table(found)
        more = [
            [f"{seconds:.2f}", f"{sent:.3f}"] if seconds else ["–", "–"]
            for seconds, sent in (self._costs(method, found) for method in self.methods)
        ]
        return [
            [*head, "modelled seconds of a step", "MB that a node sends in a step"],
            *([*row, *cells] for row, cells in zip(rows, more, strict=True)),
        ]

    def plot(self, found: Found, path: Path) -> None:
        """Draw the accuracy over the modelled seconds of a step."""
        with picture(path) as axes:
            for number, method in enumerate(self.methods):
                interval = self.above_baseline(method, WHERE, found)
                if interval is None:
                    continue
                seconds, _ = self._costs(method, found)
                axes.errorbar(
                    seconds,
                    interval.mean,
                    interval.half,
                    fmt=MARKERS[number],
                    color=COLOURS[number],
                    markersize=8,
                    capsize=4,
                    label=method,
                )
            axes.axhline(0, color="black", linewidth=1)
            axes.set_xlabel("modelled seconds of a step")
            axes.set_ylabel(f"points of accuracy above {self.baseline}")
            axes.set_title(self.title)
            axes.legend(frameon=False)

    def _costs(self, method: str, found: Found) -> tuple[float, float]:
        """Modelled seconds and MB of one step; zeros if the method has not run."""
        runs = [found[key] for key in self.keys((method, WHERE), found) if key in found]
        if not runs:
            return 0.0, 0.0
        seconds, sent = (
            statistics.fmean(run[name][-1] / run["step"][-1] for run in runs)
            for name in ("seconds", "sent")
        )
        return seconds, sent / 1e6


TIMINGS = Timings(
    title="Overlap, staleness and quantization",
    about="Crossover-SGD on 16 nodes with batches of 64 images. The cost model computes "
    "the seconds for 1 s of computation, 34 MB of weights and links of 200 Mbit/s.",
    common="--problem fashion --model small --steps 600 --every 600 --decay cosine "
    "--compute-ms 1000 --bandwidth 200mbit --model-mb 34",
    rate=0.2,
    conditions={WHERE: "--nodes 16 --batch 64"},
    methods={
        "all-reduce": "--method allreduce",
        "after the step (ATC)": "--method crossover",
        AWC: "--method crossover --timing awc",
        "AWC, one step late": "--method crossover --timing awc --staleness 1",
        "AWC, 16 bits": "--method crossover --timing awc --wire-dtype bfloat16",
        "AWC, 8 bits": "--method crossover --timing awc --wire-dtype int8",
        "AWC, 4 bits": "--method crossover --timing awc --wire-dtype int4",
    },
    claims=tuple(
        Claim(
            f"{text}: the accuracy falls by at most 0.3 points.", (name, WHERE), (than, WHERE), -0.3
        )
        for text, name, than in (
            ("Exchanges overlap with the next step", AWC, "after the step (ATC)"),
            ("Exchanges may be one more step late", "AWC, one step late", AWC),
            ("16 bits for each value on the wire", "AWC, 16 bits", AWC),
            ("8 bits for each value on the wire", "AWC, 8 bits", AWC),
            ("4 bits for each value on the wire", "AWC, 4 bits", AWC),
        )
    ),
)

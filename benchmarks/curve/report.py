"""The table and the picture of measured steps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from statistics import mean
from typing import Any

from benchmarks.curve.points import RUNNERS, Point

Row = dict[str, Any]
"""One turn of one runner at one point."""

BEFORE = " before"
"""Ends the name of a runner of another checkout."""

UNLIMITED = 25_000
"""Where a link without a limit is drawn, in Mbit/s."""

COLOURS = {
    "horovod": "#d55e00",
    "ddp": "#e69f00",
    "atc": "#56b4e9",
    "awc": "#0072b2",
    "awc-8": "#009e73",
}


class Curve:
    """All turns, by point and runner."""

    def __init__(self, rows: Iterable[Row]) -> None:
        self.turns: dict[Point, dict[str, list[Row]]] = defaultdict(lambda: defaultdict(list))
        for row in rows:
            self.turns[Point(*row["point"])][row["runner"]].append(row)

    def mean(self, point: Point, name: str, figure: str = "step") -> float:
        """The mean over turns; ranks that are alone were measured without a limit."""
        if name == "alone":
            point = Point(0, point.compute, point.nbytes, point.layers)
        return mean(row[figure] for row in self.turns[point][name])

    def limit(self, point: Point, name: str) -> float:
        """Seconds of a step: the longer of computation and wire, or their sum under ATC."""
        runner = RUNNERS[name.removesuffix(BEFORE)]
        alone, exchange, mixing = (
            self.mean(point, "alone", figure) for figure in ("step", "exchange", "mixing")
        )
        work = exchange * runner.bits / 32 + mixing if runner.bits else 0.0
        wire = max(point.wire(runner.bits), work)
        return alone + wire if runner.waits or not point.compute else max(alone, wire)

    def table(self, figure: str = "step") -> Iterator[str]:
        """Lines of Markdown: milliseconds ± half the range of the turns (× the limit)."""
        names = list(dict.fromkeys(name for found in self.turns.values() for name in found))
        yield f"| Mbit/s | compute, s | MB / tensors | {' | '.join(names)} |"
        yield "|--:" * (3 + len(names)) + "|"
        for point in sorted(self.turns, key=lambda p: (p.compute, -(p.megabits or UNLIMITED))):
            job = f"{point.compute:g} | {point.nbytes / 1e6:g} / {point.layers}"
            cells = " | ".join(self._cell(point, name, figure) for name in names)
            yield f"| {point.megabits or 'no limit'} | {job} | {cells} |"

    def _cell(self, point: Point, name: str, figure: str) -> str:
        times = [1e3 * row[figure] for row in self.turns[point].get(name, ())]
        if not times:
            return ""
        digits = int(mean(times) < 100)
        text = f"{mean(times):.{digits}f}"
        if len(times) > 1:
            text += f" ±{(max(times) - min(times)) / 2:.{digits}f}"
        if figure == "step" and name != "alone":
            text += f" ({self.mean(point, name) / self.limit(point, name):.2f})"
        return text

    def draw(self, title: str, path: Path) -> None:
        """Draw the step against the rate; all points must have the same job."""
        from matplotlib.figure import Figure

        figure = Figure((8, 4.4), layout="constrained")
        axes = figure.add_subplot(xscale="log", yscale="log", title=title)
        points = sorted(self.turns, key=lambda point: point.megabits or UNLIMITED)
        rates = [point.megabits or UNLIMITED for point in points]
        for name, colour in COLOURS.items():
            if all(name in self.turns[point] for point in points):
                steps = [self.mean(point, name) for point in points]
                axes.plot(rates, steps, "o-", color=colour, label=RUNNERS[name].title, markersize=4)
        limits = [self.limit(point, "awc") for point in points]
        axes.plot(rates, limits, "k:", label="the limit in float32")
        axes.set_xticks(rates, [f"{p.megabits:,}" if p.megabits else "no limit" for p in points])
        low, high = axes.get_ylim()
        ticks = [t for t in (0.02, 0.05, 0.1, 0.2, 0.3, 0.5, 1, 2, 5, 10, 20) if low <= t <= high]
        axes.set_yticks(ticks, [f"{tick:g}" for tick in ticks])
        axes.minorticks_off()
        axes.set(xlabel="link of each host, Mbit/s", ylabel="seconds a step")
        axes.grid(alpha=0.25)
        axes.legend(frameon=False)
        figure.savefig(path, dpi=120)

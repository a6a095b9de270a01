"""The tables of measured steps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import astuple
from statistics import mean
from typing import Any

from benchmarks.curve.points import OURS, RUNNERS, Point, tcp
from benchmarks.testbed import site_sizes

Row = dict[str, Any]
"""One turn of one runner at one point."""

BEFORE = " before"
"""Ends the name of a runner of another checkout."""

BOUNDS = ("alone", "tcp", "bare")
"""The libraries that are lower bounds."""

UNLIMITED = 25_000
"""Where a link without a limit is sorted, in Mbit/s."""

UPLINKS = "Bytes on the busiest uplink, as a multiple of the fewest possible"


def spread(values: Sequence[float], digits: int = 2) -> str:
    """The mean, and of several values ± half their range; empty without any."""
    if not values:
        return ""
    half = (max(values) - min(values)) / 2
    return f"{mean(values):.{digits}f}" + f" ±{half:.{digits}f}" * (len(values) > 1)


def ms(seconds: Sequence[float], digits: int = 0) -> str:
    """The same in milliseconds."""
    return spread([1e3 * one for one in seconds], digits)


def ratio(ours: Sequence[float], theirs: Sequence[float], digits: int = 2) -> str:
    """The same for the ratios, turn by turn."""
    return spread([a / b for a, b in zip(ours, theirs, strict=True)], digits) if ours else ""


def rows_of(
    runs: list[tuple[Point, str]], ranks: list[Row], hosts: int, blocks: int = 1
) -> Iterator[Row]:
    """The figures of the slowest rank, each the mean of so many blocks of steps."""
    for (point, name), *found in zip(runs, *(rank["results"] for rank in ranks), strict=True):
        for first in range(0, len(found[0]), blocks):
            parts = [one[first : first + blocks] for one in found]
            slowest = max(parts, key=lambda part: sum(block["step"] for block in part))
            # Only rank 0 reads the counters of the uplinks.
            merged = [of_first | block for of_first, block in zip(parts[0], slowest, strict=True)]
            means = {key: round(mean(block[key] for block in merged), 6) for key in merged[0]}
            yield {"point": astuple(point), "runner": name, "hosts": hosts, **means}


class Curve:
    """All turns, by point and runner."""

    def __init__(self, rows: Iterable[Row]) -> None:
        self.turns: dict[Point, dict[str, list[Row]]] = defaultdict(lambda: defaultdict(list))
        for row in rows:
            self.turns[Point(*row["point"])][row["runner"]].append(row)

    def values(self, point: Point, name: str, figure: str = "step") -> list[float]:
        """Of each turn; none if that runner has not run."""
        return [row[figure] for row in self.turns[point].get(name, ())]

    def best(self, point: Point, bits: int, library: str = "", operation: str | None = None) -> str:
        """The fastest baseline, of any library or of one; empty if none has run."""
        names = (
            name
            for name, runner in RUNNERS.items()
            if name in self.turns[point] and runner.library not in (*OURS, *BOUNDS)
            if runner.library.startswith(library)
            if (runner.bits, runner.operation) == (bits, operation)
        )
        return min(names, key=lambda name: self.mean(point, name), default="")

    def mean(self, point: Point, name: str, figure: str = "step") -> float:
        """The mean over turns; ranks that are alone were measured without a limit."""
        if name == "alone":
            point = point.job
        return mean(self.values(point, name, figure))

    def limit(self, point: Point, name: str) -> float:
        """Seconds of a step: the longer of computation and wire, or their sum if it blocks.

        During backward it is forward + max(the rest of a step alone, wire).

        The wire's time is that of bare TCP, where it was measured.
        """
        runner = RUNNERS[name.removesuffix(BEFORE)]
        alone, exchange, mixing = (
            self.mean(point, "alone", figure) for figure in ("step", "exchange", "mixing")
        )
        work = exchange * runner.bits / 32 + mixing if runner.bits else 0.0
        wire = max(point.wire(runner.bits), work)
        if tcp(runner.bits) in self.turns[point]:
            wire = self.mean(point, tcp(runner.bits))
        if runner.operation:
            return wire
        rows = self.turns[point].get(name, [{}])
        nodes = len(site_sizes(point.sites)) if point.sites else rows[0].get("hosts", 2)
        wire *= runner.copies(nodes)
        if runner.in_backward and point.compute:
            return max(alone, point.compute / 3 + wire)
        return alone + wire if runner.waits or not point.compute else max(alone, wire)

    def table(self, figure: str = "step") -> Iterator[str]:
        """Lines of Markdown: milliseconds ± half the range of the turns (× the limit)."""
        names = list(dict.fromkeys(name for found in self.turns.values() for name in found))
        return self._lines(names, lambda point, name: self._cell(point, name, figure))

    def ratios(self) -> Iterator[str]:
        """The same for our steps over the best baseline's, turn by turn: float32, or else fp16."""
        names = dict.fromkeys(name for found in self.turns.values() for name in found)
        libraries = "bare", *OURS
        ours = [name for name in names if RUNNERS[name.removesuffix(BEFORE)].library in libraries]
        return self._lines(ours, self._ratio)

    def with_sites(self, value: Callable[[Point, Row], float | None]) -> Iterator[str]:
        """The same for any value of a turn, at the points with sites; None leaves a turn out."""
        cells = {
            (point, name): spread(values)
            for point, found in self.turns.items()
            for name, rows in found.items()
            if point.sites and RUNNERS[name.removesuffix(BEFORE)].library not in BOUNDS
            if (values := [one for row in rows if (one := value(point, row)) is not None])
        }
        names = list(dict.fromkeys(name for _, name in cells))
        return self._lines(names, lambda point, name: cells.get((point, name), ""))

    def uplinks(self) -> Iterator[str]:
        """The same for the bytes of the busiest uplink and direction, over the fewest possible."""
        return self.with_sites(
            lambda point, row: (
                row["uplink"] / point.least_bytes(RUNNERS[row["runner"].removesuffix(BEFORE)])
            )
        )

    def _ratio(self, point: Point, name: str) -> str:
        own, steps = RUNNERS[name.removesuffix(BEFORE)], self.values(point, name)
        best = self.best(point, 32 if own.bits == 32 else 16, operation=own.operation)
        return f"{ratio(steps, self.values(point, best), 3)} of {best}" if best and steps else ""

    def _lines(self, names: list[str], cell: Callable[[Point, str], str]) -> Iterator[str]:
        yield f"| Mbit/s | round trip, ms | compute, s | MB / tensors | {' | '.join(names)} |"
        yield "|--:" * (4 + len(names)) + "|"
        order = sorted(self.turns, key=lambda p: (-(p.megabits or UNLIMITED), p.round_trip))
        for point in sorted(order, key=lambda point: point.compute):
            size = f"{point.nbytes / 1e6:g} / {point.layers}"
            job = f"{point.round_trip:g} | {point.compute:g} | {size}"
            link = f"{point.megabits or 'no limit'}" + f", sites {point.sites}" * bool(point.sites)
            if any(cells := [cell(point, name) for name in names]):
                yield f"| {link} | {job} | {' | '.join(cells)} |"

    def _cell(self, point: Point, name: str, figure: str) -> str:
        times = self.values(point, name, figure)
        if not times:
            return ""
        text = ms(times, digits=int(mean(times) < 0.1))
        is_bound = RUNNERS[name.removesuffix(BEFORE)].library in BOUNDS
        if (
            figure in ("step", "worst")
            and not is_bound
            and "alone" in self.turns.get(point.job, ())
        ):
            text += f" ({self.mean(point, name, figure) / self.limit(point, name):.2f})"
        return text

"""Charts as plain data; ``drawing`` draws them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from gossip_hvd.quantities import figure
from gossip_hvd.tools.report.curves import Numbers
from gossip_hvd.tools.report.pairs import Matrix


@dataclass(frozen=True)
class Line:
    """One line.

    Attributes:
        name: of the run.
        style: number of its colour and dashes; the run's place in the report.
        xs, ys: arrays of equal length.
    """

    name: str
    style: int
    xs: Numbers
    ys: Numbers


@dataclass(frozen=True)
class LineChart:
    """Lines over a common axis.

    Attributes:
        title: what is shown, with its unit.
        axis: what the horizontal axis shows, with its unit.
        lines: one for each run.
        named: whether a legend names them.
        top: if given, the vertical axis goes from zero to the largest value, but no further.
    """

    title: str
    axis: str
    lines: Sequence[Line]
    named: bool = False
    top: float | None = None


@dataclass(frozen=True)
class BarChart:
    """One bar for each row, of several parts.

    Attributes:
        title: what is shown, with its unit.
        parts: the name of each part.
        rows: the name of each row, and the size of each of its parts.
    """

    title: str
    parts: Sequence[str]
    rows: Sequence[tuple[str, Sequence[float]]]


@dataclass(frozen=True)
class GridChart:
    """A square of values for pairs of nodes.

    Attributes:
        title: what is shown, with its unit.
        values: row i, column j: node i received from node j; NaN for nothing.
        marked: pairs to mark.
    """

    title: str
    values: Matrix
    marked: frozenset[tuple[int, int]] = field(default_factory=frozenset)


Chart = LineChart | BarChart | GridChart


def short(value: float) -> str:
    """A number with three significant digits, and k, M or G for large ones."""
    if not math.isfinite(value):
        return "–"
    for size, letter in ((1e9, "G"), (1e6, "M"), (1e4, "k")):
        if abs(value) >= size:
            return f"{figure(value / (1e3 if letter == 'k' else size), 3)}{letter}"
    return figure(value, 3)

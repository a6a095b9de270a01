"""Draws charts with matplotlib: as SVG for the page, and as PNG files.

A chart is as wide as a phone, so that the page never makes its text smaller.
"""

from __future__ import annotations

import io
import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import singledispatch
from html import escape
from pathlib import Path
from typing import Any

import numpy as np

from gossip_hvd.tools.report.chart import BarChart, Chart, GridChart, LineChart, short

COLOURS = ("#0072b2", "#d55e00", "#009e73", "#b0568c", "#8a6d00", "#3a9bd1")
PARTS = ("#b9c3cd", "#009e73", "#0072b2", "#d55e00")
DASHES = ("-", (0, (5, 2)), (0, (1, 2)), (0, (5, 2, 1, 2)), (0, (2, 1)), (0, (8, 2)))
INK, RULE, HEAT = "#1d2329", "#dde1e6", "#3a9bd1"

THEMED = {INK: "ink", RULE: "rule", PARTS[0]: "compute"} | {
    colour: f"c{number}" for number, colour in enumerate(COLOURS)
}
"""Colours that follow the reader's theme, and their variables in ``page.css``."""

STYLE: dict[Any, Any] = {
    "font.size": 12,
    "text.parse_math": False,  # Names are the user's, and stay text.
    "svg.fonttype": "none",
    "svg.hashsalt": "gossip_hvd",
    "axes.spines.top": False,
    "axes.spines.right": False,
    **dict.fromkeys(("text.color", "axes.labelcolor", "xtick.labelcolor", "ytick.labelcolor"), INK),
    **dict.fromkeys(("axes.edgecolor", "grid.color", "xtick.color", "ytick.color"), RULE),
}

WIDTH, ROW = 4.5, 0.28
"""Inches of a chart, and of a row of bars or of a legend."""

MOST_LABELS = 6
"""Nodes up to which every cell of a grid shows its number."""


def write_png(chart: Chart, path: Path) -> None:
    """Write one chart, with its title."""
    with _figure(chart) as figure:
        figure.suptitle(_label(chart.title, 44), fontsize="medium")
        figure.set_figheight(figure.get_figheight() + ROW)
        figure.savefig(path, dpi=200)


def svg(chart: Chart) -> str:
    """The element of a chart in the page."""
    file = io.StringIO()
    with _figure(chart) as figure:
        figure.savefig(file, format="svg", transparent=True)
        width, height = figure.get_size_inches() * 72
    inside = re.sub(r"<[^>]*>", _for_the_page, file.getvalue().partition("</defs>")[2])
    box = f"0 0 {width:.0f} {height:.0f}"
    return f'<svg viewBox="{box}" role="img" aria-label="{escape(chart.title)}">{inside}'


def _for_the_page(found: re.Match[str]) -> str:
    """A tag with the page's colours and font, and without the ids that every chart repeats."""
    tag = re.sub(r'(?<=<g) id="[^"]*"|xlink:|font-family: [^;"]*;?', "", found.group())
    for colour, name in THEMED.items():
        tag = tag.replace(colour, f"var(--{name})")
    return tag


@contextmanager
def _figure(chart: Chart) -> Iterator[Any]:
    """The drawn chart; the style holds until it is saved."""
    # Not above: other commands would wait for them.
    from matplotlib import style
    from matplotlib.figure import Figure

    with style.context(STYLE, after_reset=True), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # The browser has more fonts.
        figure = Figure(figsize=(WIDTH, 3), layout="constrained")
        _draw(chart, figure.subplots())
        yield figure


@singledispatch
def _draw(chart: Chart, axes: Any) -> None:
    raise TypeError(chart)


@_draw.register
def _(chart: LineChart, axes: Any) -> None:
    for line in chart.lines:
        known = np.isfinite(line.ys)
        style = {"color": COLOURS[line.style % 6], "linestyle": DASHES[line.style % 6]}
        axes.plot(line.xs[known], line.ys[known], marker="o" * int(known.sum() == 1), **style)
    low, high = axes.dataLim.intervaly
    if chart.top is not None:
        axes.set_ylim(0, min(1.05 * high, chart.top) if high > 0 else 1)
    elif 0 <= low <= 0.4 * high or 0 <= low == high:
        axes.set_ylim(0, 1.05 * high or 1)
    axes.locator_params(nbins=5, steps=[1, 2, 5, 10])
    axes.locator_params("x", integer=chart.axis == "steps")
    axes.ticklabel_format(scilimits=(-4, 5), useOffset=False)
    axes.set_xlabel(chart.axis)
    axes.grid(axis="y")
    if chart.named:
        _legend(axes, axes.lines, [line.name for line in chart.lines])


@_draw.register
def _(chart: BarChart, axes: Any) -> None:
    rows, left = np.arange(len(chart.rows)), np.zeros(len(chart.rows))
    for colour, sizes in zip(PARTS, np.array([sizes for _, sizes in chart.rows]).T, strict=False):
        axes.barh(rows, np.where(np.isfinite(sizes), sizes, 0), left=left, color=colour)
        left = left + sizes
    axes.bar_label(axes.containers[-1], [short(total) for total in left], padding=4)
    axes.set_yticks(rows, [_label(name, 20) for name, _ in chart.rows])
    axes.set_xlim(0, 1.3 * left[np.isfinite(left)].max(initial=0) or 1)
    axes.set(xticks=[], ylim=(len(rows) - 0.5, -0.5))
    axes.spines["bottom"].set_visible(False)
    axes.figure.set_figheight(ROW * (len(rows) + 1))
    shown = [part for part, bars in enumerate(axes.containers) if np.any(bars.datavalues)]
    _legend(axes, [axes.containers[i] for i in shown], [chart.parts[i] for i in shown])


@_draw.register
def _(chart: GridChart, axes: Any) -> None:
    from matplotlib.colors import LinearSegmentedColormap
    from matplotlib.patches import Rectangle

    nodes = len(chart.values)
    values = np.where(np.eye(nodes), np.nan, chart.values)
    shades = LinearSegmentedColormap.from_list("heat", [f"{HEAT}10", f"{HEAT}b0"])
    shown = axes.imshow(values, cmap=shades, vmin=0, interpolation="none", aspect="auto")
    axes.locator_params(integer=True, nbins=8, steps=[1, 2, 5, 10])
    axes.set(xlabel="from node", ylabel="to node")
    axes.figure.set_figheight(3.6)
    for receiver, sender in chart.marked:
        corner = (sender - 0.5, receiver - 0.5)
        axes.add_patch(Rectangle(corner, 1, 1, fill=False, color=COLOURS[1], linewidth=2))
    if nodes > MOST_LABELS:
        axes.figure.colorbar(shown)
        return
    for receiver, sender in np.argwhere(np.isfinite(values)):
        words = short(values[receiver, sender]) + " !" * ((receiver, sender) in chart.marked)
        axes.text(sender, receiver, words, ha="center", va="center", fontsize=min(12, 60 / nodes))


def _legend(axes: Any, drawn: Any, names: Sequence[str]) -> None:
    figure, labels = axes.figure, [_label(name, 36) for name in names]
    legend = figure.legend(list(drawn), ["-"] * len(names), loc="outside lower left", frameon=False)
    # Named afterwards: matplotlib before 3.10 leaves out a label that begins with "_".
    for text, label in zip(legend.get_texts(), labels, strict=False):
        text.set_text(label)
    figure.set_figheight(figure.get_figheight() + ROW * len(names))


def _label(name: str, most: int) -> str:
    """A name on one line, of at most so many letters."""
    name = "".join(letter if letter.isprintable() else " " for letter in name)
    return name if len(name) <= most else f"…{name[1 - most :]}"

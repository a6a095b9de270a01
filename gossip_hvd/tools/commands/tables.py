"""Tables and texts for people, as all commands print them.

Colours and line widths are those of the terminal. There are no colours if ``NO_COLOR`` is set, and
none in a pipe or a file, where lines are never cut.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from gossip_hvd.tools.bare_job import launched

if TYPE_CHECKING:
    from rich.console import Console, JustifyMethod

WIDE, MOST = 200, 10_000
"""Characters of a line that no terminal limits, and of the longest line of a table."""

GAP = 2
"""Characters between two columns."""


def console() -> Console:
    """Where a command prints."""
    from rich.console import Console

    # mpirun gives its ranks a terminal, also where its own output is a file.
    terminal = False if launched() else None
    found = Console(force_terminal=terminal, highlight=False, markup=False, emoji=False)
    if not found.is_terminal and "COLUMNS" not in os.environ:
        found.width = WIDE
    return found


def show(
    title: str,
    columns: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    notes: str = "",
    texts: int = 1,
) -> None:
    """Print a table; if the terminal is too narrow, the other columns follow in further tables.

    Args:
        title: printed above it.
        columns: the heads of its columns.
        rows: the cells of each row.
        notes: printed below it.
        texts: how many of the first columns hold words, and are part of every table; the others
            hold numbers.
    """
    from rich.box import SIMPLE_HEAD
    from rich.table import Table

    cells = list(rows)
    out, wide = console(), console()
    wide.width = MOST  # A number is never cut.
    out.print(title, style="bold")
    limited = out.is_terminal or "COLUMNS" in os.environ
    for places in parts([columns, *cells], texts, out.width if limited else MOST):
        table = Table(box=SIMPLE_HEAD, pad_edge=False, padding=(0, 1, 0, 0))
        for place in places:
            justify: JustifyMethod = "left" if place < texts else "right"
            table.add_column(columns[place], justify=justify, no_wrap=True)
        for row in cells:
            table.add_row(*(row[place] for place in places))
        wide.print(table)
    if notes:
        out.print(notes)


def parts(rows: Sequence[Sequence[str]], texts: int, width: int) -> list[list[int]]:
    """Which columns are printed side by side, if lines have at most so many characters.

    Args:
        rows: the cells, the heads first.
        texts: how many of the first columns are in every part.
        width: in characters; a part has one other column at least.
    """
    sizes = [
        GAP + max(len(line) for cell in cells for line in cell.split("\n"))
        for cells in zip(*rows, strict=True)
    ]
    first = list(range(texts))
    found = [first]
    for place in range(texts, len(sizes)):
        if len(found[-1]) > texts and sum(sizes[i] for i in found[-1]) + sizes[place] >= width:
            found.append(first)
        found[-1] = [*found[-1], place]
    return found

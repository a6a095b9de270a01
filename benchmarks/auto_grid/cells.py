"""The jobs of ``benchmarks.auto_grid``."""

from __future__ import annotations

from itertools import product
from typing import NamedTuple


class Size(NamedTuple):
    """A model, and the cluster that trains it.

    Attributes:
        title: in the table.
        width: see ``SleepingResNet``.
        blocks: how many of its last blocks are trained; each tensor costs processor time.
        ranks: each of which is a node.
        megabits: of the three links, which carry the model in 0.08, 0.8 and 2 seconds.
    """

    title: str
    width: int
    blocks: int
    ranks: int
    megabits: tuple[int, ...]


SIZES = {
    "small": Size("2 MB on 4 nodes", 8, 4, 4, (200, 20, 8)),
    "real": Size("102 MB on 2 nodes", 64, 18, 2, (10_000, 1000, 400)),
}

MARK = "cell: "
"""Begins the line in which rank 0 prints the results of a cell."""

SLEEP = 0.16
"""Seconds of forward and backward in a usual step."""


class Cell(NamedTuple):
    """One job: the key of its ``Size``, its link, its optimizers, and whether machines are late."""

    size: str
    megabits: int
    optimizers: int
    is_late: bool

    @property
    def name(self) -> str:
        """A name such as ``real-1000mbit-two-late``."""
        count = "one" if self.optimizers == 1 else "two"
        return f"{self.size}-{self.megabits}mbit-{count}-{'late' if self.is_late else 'punctual'}"


CELLS = {
    cell.name: cell
    for key, size in SIZES.items()
    for cell in (Cell(key, *rest) for rest in product(size.megabits, (1, 2), (False, True)))
}

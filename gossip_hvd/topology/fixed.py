"""Graphs that never change: ring, torus, grid, complete and the static exponential graph.

Every node exchanges with the same neighbours in every round. A round contracts by the second
largest eigenvalue of W: fast for few nodes, slow for a large ring (1 - O(1/n^2)).

Cost of a round: one message in each direction, with the model's bytes, for every neighbour.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from dataclasses import dataclass
from functools import lru_cache

from gossip_hvd.topology.contract import Edges, Meeting, Periodic, circulant, log2_ceiling, mutual


class Fixed(Periodic):
    """A graph that is the same in every round."""

    @abstractmethod
    def _meeting(self, me: int, n: int) -> Meeting: ...

    def _at(self, me: int, n: int, place: int) -> Meeting:
        return _remembered(self, me, n)

    def _period(self, n: int) -> int:
        return 1


@lru_cache(maxsize=256)
def _remembered(topology: Fixed, me: int, n: int) -> Meeting:
    return topology._meeting(me, n)


@dataclass(frozen=True)
class Ring(Fixed):
    """Both neighbours on a circle, with weight 1/3 each; with two nodes 1/2.

    The graph of D-PSGD: Lian et al., "Can decentralized algorithms outperform centralized
    algorithms?", NeurIPS 2017, arXiv:1705.09056.

    Example:
        >>> from gossip_hvd.topology import Ring
        >>> Ring().peers(0, n=5, seed=0, round=0).receives
        ((4, 0.33...), (1, 0.33...))
    """

    def _meeting(self, me: int, n: int) -> Meeting:
        return mutual(_equal(me, ((me - 1) % n, (me + 1) % n)))

    def _exact_after(self, n: int) -> int | None:
        return 1 if n <= 3 else None


@dataclass(frozen=True)
class Torus(Fixed):
    """The neighbours on a two-dimensional grid that wraps around, all with equal weight.

    Attributes:
        rows: the number of rows, a divisor of the number of nodes n. None takes the largest divisor
            up to sqrt(n), which is 1 if n is prime: a ring.

    Example:
        >>> from gossip_hvd.topology import Torus
        >>> Torus().peers(0, n=9, seed=0, round=0).receives
        ((6, 0.2), (2, 0.2), (1, 0.2), (3, 0.2))
    """

    rows: int | None = None

    def _meeting(self, me: int, n: int) -> Meeting:
        rows = _rows(self.rows, n)
        columns = n // rows
        row, column = divmod(me, columns)
        around = (
            (row - 1) % rows * columns + column,
            row * columns + (column - 1) % columns,
            row * columns + (column + 1) % columns,
            (row + 1) % rows * columns + column,
        )
        return mutual(_equal(me, around))

    def _refusal(self, n: int) -> str | None:
        return _bad_rows(self.rows, n)

    def _exact_after(self, n: int) -> int | None:
        return 1 if n <= 3 else None


@dataclass(frozen=True)
class Grid(Fixed):
    """The neighbours on a two-dimensional grid with borders, with Metropolis-Hastings weights.

    w_ij = 1 / (1 + max(degree_i, degree_j)): Xiao, Boyd, Lall, IPSN 2005.

    Attributes:
        rows: as in `Torus`; if the number of nodes is prime, the grid is a line.

    Example:
        >>> from gossip_hvd.topology import Grid
        >>> Grid(rows=2).peers(0, n=6, seed=0, round=0).receives
        ((1, 0.25), (3, 0.33...))
    """

    rows: int | None = None

    def _meeting(self, me: int, n: int) -> Meeting:
        rows = _rows(self.rows, n)
        near = _on_grid(me, rows, n // rows)
        return mutual(
            tuple(
                (peer, 1.0 / (1 + max(len(near), len(_on_grid(peer, rows, n // rows)))))
                for peer in near
            )
        )

    def _refusal(self, n: int) -> str | None:
        return _bad_rows(self.rows, n)

    def _exact_after(self, n: int) -> int | None:
        return 1 if n == 2 else None


@dataclass(frozen=True)
class Complete(Fixed):
    """All other nodes, with weight 1/n each: exact after one round, for n - 1 models' bytes.

    Example:
        >>> from gossip_hvd.topology import Complete
        >>> Complete().matrix(4).tolist()[0]
        [0.25, 0.25, 0.25, 0.25]
    """

    def check(self, n: int, seed: int = 0, rounds: int | None = None, segments: int = 1) -> None:
        """All n² weights are 1/n, so none is looked at; those of a subclass may differ."""
        if type(self) is not Complete:
            super().check(n, seed, rounds, segments)

    def _meeting(self, me: int, n: int) -> Meeting:
        return mutual(tuple((peer, 1.0 / n) for peer in range(n) if peer != me))

    def _exact_after(self, n: int) -> int | None:
        return 1


@dataclass(frozen=True)
class StaticExponential(Fixed):
    """Receive from the distances 1, 2, 4, ... below n, all with equal weight.

    Ying et al., "Exponential graph is provably efficient for decentralized deep training", NeurIPS
    2021, arXiv:2110.13363, eq. (5).

    Example:
        >>> from gossip_hvd.topology import StaticExponential
        >>> StaticExponential().peers(0, n=8, seed=0, round=0).receives
        ((7, 0.25), (6, 0.25), (4, 0.25))
    """

    def _meeting(self, me: int, n: int) -> Meeting:
        tau = log2_ceiling(n)
        return circulant(me, n, ((2**i, 1.0 / (tau + 1)) for i in range(tau)))

    def _exact_after(self, n: int) -> int | None:
        return 1 if n <= 3 else None


def _equal(me: int, nodes: tuple[int, ...]) -> Edges:
    """These nodes, each once and without `me`, with equal weights (also for `me`)."""
    others = tuple(dict.fromkeys(node for node in nodes if node != me))
    return tuple((node, 1.0 / (len(others) + 1)) for node in others)


def _on_grid(me: int, rows: int, columns: int) -> list[int]:
    row, column = divmod(me, columns)
    near = [
        me - columns if row > 0 else -1,
        me - 1 if column > 0 else -1,
        me + 1 if column < columns - 1 else -1,
        me + columns if row < rows - 1 else -1,
    ]
    return [node for node in near if node >= 0]


def _rows(rows: int | None, n: int) -> int:
    """The number of rows for `n` nodes: as given, or the largest divisor of n up to sqrt(n)."""
    return rows or next(r for r in range(math.isqrt(n), 0, -1) if n % r == 0)


def _bad_rows(rows: int | None, n: int) -> str | None:
    if rows is None or (rows > 0 and n % rows == 0):
        return None
    return f"{rows} rows do not divide {n} nodes; leave out `rows` for the squarest grid"

"""Your own topology: from a graph, from one or several mixing matrices, or from a function."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
import numpy.typing as npt

from gossip_hvd.errors import ConfigError
from gossip_hvd.topology.contract import (
    Edges,
    Matrix,
    Meeting,
    Segments,
    Stochastic,
    Topology,
    require_stochastic,
)

if TYPE_CHECKING:
    import networkx

Rows: TypeAlias = tuple[tuple[float, ...], ...]
Source: TypeAlias = "int | Sequence[int] | None"
Rule: TypeAlias = "Callable[[int, int, int, int], Matrix | Sequence[Source]]"

ROUNDING = 1e-5
"""By how much a sum may miss one: weights may be float32, or typed with six digits."""

SCALINGS = 5000
"""Most iterations that rescale such a matrix."""


@dataclass(frozen=True)
class Custom(Topology):
    """Your own topology: matrices that are used in turn, or a function of the round.

    Make one with `from_graph`, `from_matrix`, `from_matrices` or `from_function`. Every matrix is
    checked before it is used. Sums that miss one by at most 1e-5, as in float32, are rescaled.

    Attributes:
        rule: the matrices as tuples of rows, or a pure function of (n, seed, round, segment).
        stochastic: which sums of the matrices must be one: `"doubly"`, `"column"` or `"row"`.

    Example:
        >>> from gossip_hvd.topology import Custom
        >>> Custom.from_matrix([[0.75, 0.25], [0.25, 0.75]]).peers(0, n=2, seed=0, round=0).receives
        ((1, 0.25),)
    """

    rule: tuple[Rows, ...] | Rule
    stochastic: Stochastic = "doubly"

    def __repr__(self) -> str:
        """The sizes of the matrices instead of their numbers."""
        if callable(self.rule):
            name = getattr(self.rule, "__qualname__", repr(self.rule))
            return f"Custom({name}, {self.stochastic!r})"
        size = len(self.rule[0])
        return f"Custom({len(self.rule)} of {size}x{size}, {self.stochastic!r})"

    def __hash__(self) -> int:
        """The hash of one row instead of all: it is computed whenever a round is planned."""
        rule = self.rule if callable(self.rule) else (len(self.rule), self.rule[0][0])
        return hash((rule, self.stochastic))

    @classmethod
    def from_graph(cls, graph: networkx.Graph[Any]) -> Custom:
        """A topology from an undirected networkx graph, with Metropolis-Hastings weights.

        w_ij = 1 / (1 + max(degree_i, degree_j)), without self-loops: doubly stochastic for every
        graph (Xiao, Boyd, Lall, IPSN 2005).

        Args:
            graph: the graph; its nodes are taken in the graph's order.

        Returns:
            The topology.

        Raises:
            ConfigError: if the graph is directed or not connected.
        """
        import networkx

        if graph.is_directed():
            raise ConfigError("Custom.from_graph: the graph is directed; give a matrix instead")
        if graph.number_of_nodes() == 0 or not networkx.is_connected(graph):
            raise ConfigError("Custom.from_graph: not connected; its parts would never agree")
        links: Matrix = networkx.to_numpy_array(graph, weight=None).astype(bool).astype(float)
        np.fill_diagonal(links, 0.0)
        degrees = links.sum(axis=1)
        w = links / (1.0 + np.maximum(degrees[:, None], degrees[None, :]))
        np.fill_diagonal(w, 1.0 - w.sum(axis=1))
        return cls.from_matrix(w)

    @classmethod
    def from_matrix(cls, w: npt.ArrayLike, stochastic: Stochastic = "doubly") -> Custom:
        """A topology from one matrix for all rounds: x_i <- sum_j w[i, j] x_j.

        Args:
            w: the matrix, of shape (n, n).
            stochastic: which of its sums must be one.

        Returns:
            The topology.
        """
        return cls.from_matrices((w,), stochastic)

    @classmethod
    def from_matrices(
        cls, matrices: Iterable[npt.ArrayLike], stochastic: Stochastic = "doubly"
    ) -> Custom:
        """A topology from several matrices, which the rounds use in turn.

        Args:
            matrices: the matrices, each of shape (n, n).
            stochastic: which of their sums must be one.

        Returns:
            The topology.

        Raises:
            ConfigError: if there is no matrix, one is not square, sizes differ, or a sum is wrong.
        """
        tables: list[Rows] = []
        for place, w in enumerate(matrices):
            where = f"Custom: matrix {place}"
            matrix = _stochastic(_square(w, where), stochastic, where)
            tables.append(tuple(tuple(row) for row in matrix.tolist()))
        if len({len(rows) for rows in tables}) != 1:
            sizes = [len(rows) for rows in tables]
            raise ConfigError(f"Custom: one or more matrices of one size expected, got {sizes}")
        return cls(tuple(tables), stochastic)

    @classmethod
    def from_function(cls, rule: Rule, stochastic: Stochastic = "doubly") -> Custom:
        """A topology from a function of (n, seed, round, segment).

        Args:
            rule: a function that returns the same on every node, so draw random numbers with
                `gossip_hvd.seeded_random`, not from a stream. It returns a NumPy matrix of shape
                (n, n), or a sequence of n entries. Entry i is the node, or the k nodes, from which
                node i receives with weight 1/2, or 1/(k+1); None if it receives nothing.
            stochastic: which sums of the matrix must be one.

        Returns:
            The topology.
        """
        return cls(rule, stochastic)

    def _refusal(self, n: int) -> str | None:
        if callable(self.rule) or len(self.rule[0]) == n:
            return None
        return f"the matrix is for {len(self.rule[0])} nodes, but {n} take part"

    def _plan(self, me: int, n: int, seed: int, round: int, segments: Segments) -> list[Meeting]:
        if callable(self.rule):
            return [_called(self, n, seed, round, segment)[me] for segment in segments]
        return [self._tables[round % len(self.rule)][me]] * len(segments)

    @cached_property
    def _tables(self) -> list[list[Meeting]]:
        """For each given matrix, the meetings of all nodes."""
        return [] if callable(self.rule) else [_meetings(np.array(rows)) for rows in self.rule]

    def _period(self, n: int) -> int | None:
        return None if callable(self.rule) else len(self.rule)


@lru_cache(maxsize=64)
def _called(topology: Custom, n: int, seed: int, round: int, segment: int) -> list[Meeting]:
    """The meetings of all nodes, from the user's function, checked."""
    assert callable(topology.rule)
    where = f"{topology}, round {round}, segment {segment}"
    answer = topology.rule(n, seed, round, segment)
    dense = isinstance(answer, np.ndarray) and answer.ndim == 2
    w = _square(answer, where) if dense else _from_sources(answer, n, where)
    if len(w) != n:
        raise ConfigError(f"{where}: {n} nodes expected, got {len(w)}")
    return _meetings(_stochastic(w, topology.stochastic, where))


def _stochastic(w: Matrix, declared: Stochastic, where: str) -> Matrix:
    """W, checked; rescaled if it misses its sums only by rounding, which would scale the model."""
    try:
        require_stochastic(w, declared, where)
    except ConfigError:
        axes = {"row": [1], "column": [0]}.get(declared, [0, 1])
        is_near = np.isfinite(w).all() and w.min() >= -ROUNDING
        if not is_near or any(np.abs(w.sum(axis) - 1.0).max() > ROUNDING for axis in axes):
            raise
        w = _rescaled(w, declared)
        require_stochastic(w, declared, where)
    return w


def _rescaled(w: Matrix, declared: Stochastic) -> Matrix:
    """Sinkhorn scaling of rows and columns at once, which keeps zeros and symmetry.

    It uses no BLAS, so every machine gets the same bits.
    """
    rows, columns = np.nonzero(w > 0)
    weights = w[rows, columns]
    first, second = (
        columns if declared == "column" else rows,
        rows if declared == "row" else columns,
    )
    for _ in range(SCALINGS):
        one, other = np.bincount(first, weights)[first], np.bincount(second, weights)[second]
        if max(np.abs(one - 1.0).max(), np.abs(other - 1.0).max()) < 1e-13:
            break
        weights = weights / np.sqrt(one * other)
    scaled = np.zeros_like(w)
    scaled[rows, columns] = weights
    return scaled


def _meetings(w: Matrix) -> list[Meeting]:
    def edges(line: Matrix, me: int) -> Edges:
        return tuple((j, float(line[j])) for j in np.flatnonzero(line).tolist() if j != me)

    return [Meeting(edges(w[me], me), edges(w[:, me], me)) for me in range(len(w))]


def _square(w: object, where: str) -> Matrix:
    try:
        matrix = np.array(w, dtype=np.float64)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"{where}: expected a square matrix of numbers: {error}") from None
    if matrix.ndim != 2 or matrix.shape[0] != matrix.shape[1] or not matrix.size:
        raise ConfigError(f"{where}: expected a square matrix, got shape {matrix.shape}")
    return matrix


def _from_sources(answer: Any, n: int, where: str) -> Matrix:
    if len(answer) != n:
        raise ConfigError(f"{where}: sources for {n} nodes expected, got {len(answer)}")
    w = np.zeros((n, n))
    for me, named in enumerate(answer):
        peers = [] if named is None else list(named) if np.ndim(named) else [named]
        for peer in peers:
            if not 0 <= int(peer) < n or int(peer) == me:
                raise ConfigError(f"{where}: node {me} cannot receive from node {peer}")
            w[me, int(peer)] += 1.0 / (len(peers) + 1)
        w[me, me] = 1.0 / (len(peers) + 1)
    return w

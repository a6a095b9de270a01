"""The interface of a topology: each node's row and column of the mixing matrix, for any round.

A topology is a pure function W(n, seed, round, segment). A node needs only its own row (from whom
it receives, with which weight) and its own column (to whom it sends). `plan` returns these two; the
whole matrix is computed from them for tests and plots only.

Symbols: n nodes, W mixing matrix, w_ij the weight with which node i takes node j's values:
x_i <- w_ii x_i + sum_j w_ij x_j.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

import numpy as np
import numpy.typing as npt

from gossip_hvd.errors import ConfigError

Stochastic: TypeAlias = Literal["doubly", "column", "row"]
Edges: TypeAlias = tuple[tuple[int, float], ...]
Segments: TypeAlias = range | tuple[int, ...]
Matrix: TypeAlias = npt.NDArray[np.float64]
Weights: TypeAlias = dict[tuple[int, int], float]

TOLERANCE = 1e-9
"""How much the sum of a row or column of W may differ from one."""


@dataclass(frozen=True, slots=True)
class Meeting:
    """The peers of one node, in one round and for one segment.

    Attributes:
        receives: pairs (j, w_ij): this node i receives from node j, and mixes with weight w_ij.
        sends: pairs (j, w_ji): this node i sends to node j, which mixes with weight w_ji.

    Example:
        >>> from gossip_hvd.topology import Meeting
        >>> Meeting(receives=((3, 0.25), (5, 0.25)), sends=((1, 0.5),)).own
        0.5
    """

    receives: Edges = ()
    sends: Edges = ()

    @property
    def own(self) -> float:
        """w_ii if rows sum to one: one minus the weights of all receives."""
        return 1.0 - math.fsum(weight for _, weight in self.receives)

    @property
    def kept(self) -> float:
        """w_ii if columns sum to one (push-sum): one minus the weights of all sends."""
        return 1.0 - math.fsum(weight for _, weight in self.sends)


ALONE = Meeting()
"""The meeting of a node without peers: it keeps its values."""


def one_way(source: int, destination: int, weight: float = 0.5) -> Meeting:
    """Receive from one node and send to another, all with the same weight."""
    return Meeting(((source, weight),), ((destination, weight),))


def mutual(edges: Edges) -> Meeting:
    """Exchange with each of these peers: the column equals the row."""
    return Meeting(edges, edges)


def circulant(me: int, n: int, taps: Iterable[tuple[int, float]]) -> Meeting:
    """One row and column of W = sum_o w_o P^o, where P is the shift by one: receive from me - o.

    Offsets that are equal modulo n are one peer with the sum of their weights. The weight of an
    offset of 0 modulo n is added to the node's own.
    """
    merged: dict[int, float] = {}
    for offset, weight in taps:
        if offset % n:
            merged[offset % n] = merged.get(offset % n, 0.0) + weight
    return Meeting(
        tuple(((me - offset) % n, weight) for offset, weight in merged.items()),
        tuple(((me + offset) % n, weight) for offset, weight in merged.items()),
    )


class Topology(ABC):
    """Who meets whom, as a pure function of (n, seed, round, segment).

    Subclasses are frozen dataclasses of plain options, without state. They define `_plan`, and
    `_period`, `_exact_after` and `_refusal` if there is something to say. These functions are
    called for 2 nodes or more only, because a single node has no peers.

    Example:
        >>> from gossip_hvd.topology import Ring, Topology
        >>> isinstance(Ring(), Topology)
        True
        >>> Ring().matrix(4).round(2).tolist()[0]
        [0.33, 0.33, 0.0, 0.33]
    """

    stochastic: Stochastic = "doubly"
    """Which sums of W are one: those of rows and columns, of columns (push-sum), or of rows."""

    @property
    def segmented(self) -> bool:
        """Whether segments may have different peers in one round."""
        return True

    def plan(
        self, me: int, n: int, seed: int, round: int, segments: int | Sequence[int]
    ) -> list[Meeting]:
        """This node's meetings, one for each segment.

        Args:
            me: the number of this node, from 0.
            n: the number of nodes.
            seed: the seed of random draws, equal on all nodes.
            round: the number of the round, from 0; rounds may be planned in any order.
            segments: the numbers of the segments, or how many there are.

        Returns:
            A meeting for each segment, in order.

        Raises:
            ConfigError: if there is no node `me`, or this topology does not exist for `n` nodes.
        """
        listed: Segments
        if isinstance(segments, int):
            listed = range(segments)
        else:
            listed = segments if isinstance(segments, range) else tuple(segments)
        if not 0 <= me < n or round < 0:
            raise ConfigError(
                f"{self}: cannot plan round {round} of node {me} among {n} node(s);"
                " expected round >= 0 and 0 <= node < nodes"
            )
        if n == 1:
            return [ALONE] * len(listed)
        self.require(n)
        return self._plan(me, n, seed, round, listed)

    def peers(self, me: int, n: int, seed: int, round: int, segment: int = 0) -> Meeting:
        """This node's meeting in one round with one segment; see `plan`."""
        return self.plan(me, n, seed, round, (segment,))[0]

    def require(self, n: int) -> None:
        """Raise ConfigError if this topology does not exist for `n` nodes."""
        reason = self._refusal(n) if n > 1 else None
        if reason is not None:
            raise ConfigError(f"{self}: {reason}")

    def period(self, n: int) -> int | None:
        """The number of rounds after which the schedule repeats; None for random draws."""
        self.require(n)
        return 1 if n == 1 else self._period(n)

    def exact_after(self, n: int) -> int | None:
        """The number of rounds whose product W..W is exactly 11^T/n, from the start of a period.

        None if no finite number of rounds is known to be exact.
        """
        self.require(n)
        return 0 if n == 1 else self._exact_after(n)

    def own_weight(self, meeting: Meeting) -> float:
        """w_ii of a meeting: the rest of its row, or of its column for push-sum."""
        return meeting.kept if self.stochastic == "column" else meeting.own

    def matrix(self, n: int, seed: int = 0, round: int = 0, segment: int = 0) -> Matrix:
        """W as a float64 array of shape (n, n); for tests, simulations and plots."""
        w = np.zeros((n, n))
        for at, weight in self._weights(n, seed, round, segment)[0].items():
            w[at] = weight
        return w

    def check(self, n: int, seed: int = 0, rounds: int | None = None, segments: int = 1) -> None:
        """Check that W has the sums that `stochastic` declares.

        Args:
            n: the number of nodes.
            seed: the seed of random draws.
            rounds: how many rounds to check; by default one period, or 4 random rounds.
            segments: how many segments to check.

        Raises:
            ConfigError: if a sum is wrong, with the row or column; or if a send and its receive
                have different weights.
        """
        for round in range(rounds or self.period(n) or 4):
            for segment in range(segments):
                taken, given = self._weights(n, seed, round, segment)
                where = f"{self}, {n} nodes, round {round}, segment {segment}"
                if taken != given:
                    i, j = min(at for at in taken | given if taken.get(at) != given.get(at))
                    raise ConfigError(
                        f"{where}: node {i} receives from node {j} with weight"
                        f" {taken.get((i, j), 0.0)}, but node {j} sends to it with weight"
                        f" {given.get((i, j), 0.0)}; both must agree"
                    )
                _require_sums(taken, n, self.stochastic, where)

    def _weights(self, n: int, seed: int, round: int, segment: int) -> tuple[Weights, Weights]:
        """The weights of W that are not zero, from the receives, and from the sends."""
        taken: Weights = defaultdict(float)
        given: Weights = defaultdict(float)
        self.require(n)
        for me in range(n):
            # ``plan`` would check the same numbers for every node.
            meeting = self._plan(me, n, seed, round, (segment,))[0] if n > 1 else ALONE
            for peer, weight in meeting.receives:
                taken[me, peer] += weight
            for peer, weight in meeting.sends:
                given[peer, me] += weight
            taken[me, me] = given[me, me] = self.own_weight(meeting)
        return taken, given

    @abstractmethod
    def _plan(
        self, me: int, n: int, seed: int, round: int, segments: Segments
    ) -> list[Meeting]: ...

    def _refusal(self, n: int) -> str | None:
        """Why this topology does not exist for `n` nodes, and what to do; None if it does."""
        return None

    def _period(self, n: int) -> int | None:
        return None

    def _exact_after(self, n: int) -> int | None:
        return None


class Periodic(Topology):
    """A topology without random draws: a schedule that repeats, equal for all seeds.

    A subclass may have the option `stagger`: segment s is then s rounds ahead of segment 0, so that
    a node has different peers for different segments in one round.
    """

    stagger: bool = False

    @property
    def segmented(self) -> bool:
        """Only with `stagger`."""
        return self.stagger

    @abstractmethod
    def _at(self, me: int, n: int, place: int) -> Meeting:
        """The meeting in this round of the period."""

    @abstractmethod
    def _period(self, n: int) -> int: ...

    def _plan(self, me: int, n: int, seed: int, round: int, segments: Segments) -> list[Meeting]:
        period = self._period(n)
        if not self.stagger:
            return [self._at(me, n, round % period)] * len(segments)
        places = [(round + segment) % period for segment in segments]
        meetings = {place: self._at(me, n, place) for place in set(places)}
        return [meetings[place] for place in places]


def require_stochastic(w: Matrix, declared: Stochastic, where: str) -> None:
    """Raise ConfigError, with the first wrong row or column, unless W is as declared."""
    entries = zip(*(places.tolist() for places in np.nonzero(w)), strict=True)
    _require_sums({(i, j): float(w[i, j]) for i, j in entries}, len(w), declared, where)


def _require_sums(weights: Weights, n: int, declared: Stochastic, where: str) -> None:
    """The same for the weights of W that are not zero: a large W has few of them."""
    for (i, j), weight in weights.items():
        if not -TOLERANCE <= weight < math.inf:
            raise ConfigError(f"{where}: row {i}, column {j} of W is {weight}; weights are >= 0")
    for axis, name in ((0, "row"), (1, "column")):
        sums = np.bincount([at[axis] for at in weights], list(weights.values()), n)
        wrong = np.flatnonzero(np.abs(sums - 1.0) > TOLERANCE)
        if wrong.size and declared in ("doubly", name):
            raise ConfigError(
                f"{where}: {name} {wrong[0]} of W sums to {sums[wrong[0]]:.12g}, expected 1;"
                f" {declared}-stochastic was declared: change the weights or the declaration"
            )


def log2_ceiling(n: int) -> int:
    """ceil(log2 n) for n >= 1."""
    return (n - 1).bit_length()


def digits_needed(n: int, base: int) -> int:
    """The number of digits that n different numbers need in this base: ceil(log_base n), >= 1."""
    digits, reach = 1, base
    while reach < n:
        digits, reach = digits + 1, reach * base
    return digits

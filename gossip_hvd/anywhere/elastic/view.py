"""A view: the nodes that take part in the job, and the round in which they begin."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from fractions import Fraction
from functools import cached_property

from gossip_hvd.topology.nodes import Cluster


@dataclass(frozen=True, order=True)
class Position:
    """How far a rank is in its program.

    Attributes:
        rounds: how many rounds it has begun; the next round has this number.
        transactions: the number of the last one that it has committed; see ``transactions.py``.
        commit: the commit at which the rank waits for new nodes; 0 if it does not wait.
    """

    rounds: int = 0
    transactions: int = 0
    commit: int = 0


START = Position()

Nodes = tuple[tuple[int, ...], ...]
"""The ranks of each node."""


@dataclass(frozen=True)
class View:
    """The nodes that take part from some round on; equal on all their ranks.

    Ranks keep their numbers when other ranks are lost. A node that comes back gets new ranks,
    higher than all before, so that no rank confuses it with the lost node.

    Attributes:
        number: 0 for the view in which the job starts, then 1, 2, …
        nodes: the world ranks of each node.
        start: the first round in which all these nodes take part, the last transaction that all of
            them complete, and the commit at which all of them waited (0 if none).
        joined: how many nodes have joined the job so far. A rank may go from one view to a later
            one than the next, and sees by this number that nodes have joined in between.
        tie_breaker: the rank whose half continues if the job splits evenly. When it is lost, the
            next node that joins takes the role, so the first of two machines gets it back.
    """

    number: int
    nodes: Nodes
    start: Position = START
    joined: int = 0
    tie_breaker: int = field(default=0, compare=False)  # It follows from the earlier views.

    @cached_property
    def ranks(self) -> frozenset[int]:
        """World ranks of all nodes."""
        return frozenset(rank for ranks in self.nodes for rank in ranks)

    @cached_property
    def order(self) -> tuple[int, ...]:
        """These ranks in order; users see the place of a rank in it as its number."""
        return tuple(sorted(self.ranks))

    @property
    def cluster(self) -> Cluster:
        """The nodes, for the engine."""
        return Cluster(self.nodes)

    def followed_by(
        self, ranks: Collection[int], start: Position, new_node: tuple[int, ...] = ()
    ) -> View:
        """The next view: the nodes that have all their ranks in ``ranks``, and the new one."""
        kept = tuple(node for node in self.nodes if set(node) <= set(ranks))
        new = (new_node,) if new_node else ()
        is_vacant = not any(self.tie_breaker in node for node in kept)
        tie_breaker = new_node[0] if new_node and is_vacant else self.tie_breaker
        return View(self.number + 1, kept + new, start, self.joined + len(new), tie_breaker)


def may_continue(view: View, ranks: Collection[int], ended: Collection[int]) -> bool:
    """Whether these ranks of a view may decide about the next view.

    Two groups of ranks that cannot reach each other must never both decide. Each node has one
    vote, which its ranks share, and two majorities always have a rank in common. If a group has
    exactly one half, it must contain the view's tie-breaker, or the lowest rank while that is lost.
    A node of which a rank has ended takes no more steps, whatever has become of its other ranks. So
    if that is certain of all other nodes, the remaining ones may decide, however few they are.

    Args:
        view: the current one.
        ranks: those that have answered.
        ended: those whose end is confirmed; a rank that is silent or disconnected may still work.
    """
    answered, ended = view.ranks.intersection(ranks), set(ended)
    if all(answered.issuperset(node) or ended.intersection(node) for node in view.nodes):
        return True
    twice = 2 * sum(Fraction(len(answered.intersection(node)), len(node)) for node in view.nodes)
    tie_breaker = view.tie_breaker if view.tie_breaker in view.ranks else min(view.ranks)
    return twice > len(view.nodes) or (twice == len(view.nodes) and tie_breaker in answered)

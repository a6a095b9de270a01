"""Lets a membership move its engine to other nodes; ``anywhere/elastic/engine.py`` uses it."""

from __future__ import annotations

from collections.abc import Callable

from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.scheduler import Action
from gossip_hvd.engine.update import Update
from gossip_hvd.engine.weights.values import Values
from gossip_hvd.methods.contract import Method


class EngineControl:
    """Gives a membership what it needs beyond the engine's public operations.

    Args:
        rounds: the engine's.
        apply_action: carries out an action of the scheduler that needs no other rank.
        on_new_context: called after the context has changed, with ``keep_state``.

    Attributes:
        apply_action: as given.
    """

    def __init__(
        self,
        rounds: RoundRunner,
        apply_action: Callable[[Action], None],
        on_new_context: Callable[[bool], None],
    ) -> None:
        self._rounds, self.apply_action, self._on_new_context = rounds, apply_action, on_new_context

    @property
    def ctx(self) -> RankContext:
        """The context that the membership has given the engine last."""
        return self._rounds.ctx

    @property
    def values(self) -> Values:
        """The model's tensors and the method's arrays, as rounds see them."""
        return self._rounds.ctx.values

    def set_context(self, ctx: RankContext, *, keep_state: bool = False) -> None:
        """Move to other nodes. Flights are dropped, and the method restarts unless it is kept."""
        rounds, state, origin = self._rounds, self._rounds.state, self.origin
        if keep_state:
            assert ctx.shard == rounds.ctx.shard
            ctx.values = rounds.ctx.values
        rounds.set_context(ctx)
        if keep_state:
            rounds.state = rounds.method.regrouped(state, len(ctx.cluster.nodes))
            rounds.origin = origin  # The nodes must still compare their first weights.
        self._on_new_context(keep_state)

    def regroup(self, start: int, *, together: bool = False) -> None:
        """Count rounds among other nodes, whose first common round is ``start``."""
        self._rounds.scheduler = self._rounds.scheduler.regrouped(start, together=together)

    def skip_to(self, start: int) -> None:
        """Let other nodes that keep their state skip all rounds before ``start``."""
        self._rounds.scheduler = self._rounds.scheduler.starting_at(start)

    @property
    def synchronized(self) -> bool:
        """Whether the present nodes have begun from equal weights."""
        return self._rounds.scheduler.synchronized

    def mark_synchronized(self) -> None:
        """Record that all nodes have taken the mean of their weights, and begin the method."""
        rounds = self._rounds
        rounds.scheduler = rounds.scheduler.resynchronized()
        if not rounds.alone:
            self.apply_action(Action("begin", rounds.number))

    @property
    def method_has_begun(self) -> bool:
        """Whether the method's own arrays have their first values."""
        return self._rounds.scheduler.begun

    @property
    def origin(self) -> float:
        """The checksum of the first weights, until a round has compared it; otherwise 0."""
        return self._rounds.origin or self._rounds.origin_in_flight

    @origin.setter
    def origin(self, checksum: float) -> None:
        self._rounds.origin = checksum

    @property
    def delayed_update(self) -> Update | None:
        """The oldest round that travels in the background; None if there is none."""
        rounds = self._rounds
        return Update(rounds.flying[0], rounds.progress) if rounds.flying else None

    def average_slot(self, ctx: RankContext, slot: str, method: Method) -> Steps:
        """Replace a slot by its mean over the nodes of ``ctx``, as ``method`` computes it."""
        return self._rounds.mean_of(ctx, slot, method)

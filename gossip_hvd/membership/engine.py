"""An engine whose rounds continue when nodes are lost, or new nodes join.

The view after a loss begins with round R, which no rank had begun before. A node that is behind
takes its steps up to R without exchanges. Then all remaining nodes take the exact mean of their
weights,

    x_i ← (1/n) Σ_j x_j ,

and the method starts again from there, as at the start of a job: its masses are 1, and its own
arrays have their first values. So every method continues correctly, whichever messages of older
rounds have arrived at which node. A cell of these rounds was either mixed completely or not at all,
and is a weighted mean of nodes' values in both cases.

The weights of a new node, which has not trained yet, do not count in this mean:

    x_i ← Σ_j m_j x_j / Σ_j m_j ,   m_j = 0 if node j is new, otherwise 1 .
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from gossip_hvd.buffer.memory import Memory
from gossip_hvd.buffer.mixing import mean
from gossip_hvd.engine.calendar import Order
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.seat import Seat
from gossip_hvd.errors import ConfigError, NodeLostError
from gossip_hvd.failures.waits import Facts
from gossip_hvd.membership.service import Membership
from gossip_hvd.membership.view import Position, View
from gossip_hvd.methods import Method
from gossip_hvd.methods.contract import Arrival, Context, Slots, State
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.topology.nodes import Cluster

TakeSeat = Callable[[View, Memory], Seat]
"""Makes this rank's seat in a view, with a wire that no other view uses."""


@dataclass(frozen=True)
class MeanOfTrained(Method):
    """The mean of the nodes that have trained.

    Attributes:
        trained: whether this node has.
    """

    trained: bool = True

    def note(self, state: State, number: int, context: Context) -> Sequence[float]:
        """m of this node."""
        return (float(self.trained),)

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        """Σ m x / Σ m, or the mean of all nodes if all are new."""
        if arrival.stage.rule != "mean":
            super().apply(state, arrival, slots)
            return
        now = slots[arrival.slot]
        values, masses = [now, *arrival.received], [arrival.own_note[0]]
        masses += [arrival.notes[peer][0] for peer in arrival.peers]
        trained = [value for value, mass in zip(values, masses, strict=True) if mass]
        mean(trained or values, out=now)


class LastingEngine(Engine):
    """The engine of a model on one rank, which continues from each view to the next.

    Args:
        membership: this rank's; it reads from the engine how far this rank is.
        take: see ``TakeSeat``.
        memory: the payload slots.
        method: as for ``Engine``; one that exchanges no gradients.
        options: as for ``Engine``.

    Attributes:
        averages: how many operations of ``together`` are complete, most of them exact averages.
    """

    def __init__(
        self, membership: Membership, take: TakeSeat, memory: Memory, method: Method, **options: Any
    ) -> None:
        self._membership, self._take = membership, take
        self._view = view = membership.view
        self.averages = self._rounds_begun = 0
        self._trained = not membership.joining
        super().__init__(take(view, memory), method, **options)
        if view.number > 0:  # After a loss, other ranks begin with a mean: they may have trained.
            self.calendar = self.calendar.among(view.start.rounds, together=False)
        membership.position = lambda: Position(max(self.number, self._rounds_begun), self.averages)

    @property
    def alone(self) -> bool:
        """True if there is one node and its ranks have equal weights."""
        return super().alone and self.calendar.level

    @property
    def owes_weights(self) -> bool:
        """Whether a round that is owed or under way changes more than gradients."""
        return not self.calendar.level or super().owes_weights

    def reduced(self) -> Steps | None:
        """See ``Engine.reduced``."""
        with self._membership.lock:
            self._enter_newest_view()
            steps = super().reduced()
        return None if steps is None else self.across_views(steps, super().after_step)

    def after_step(self) -> Steps:
        """See ``Engine.after_step``; after a change of the view, too, rounds may stay owed."""
        return self.across_views(super().after_step(), super().after_step)

    def across_views(self, steps: Steps, rest: Callable[[], Steps] | None = None) -> Steps:
        """Run an operation of this engine, also if the view changes in the meantime.

        After a change, the exchange in flight is dropped, and the rounds that are still owed run in
        the new view.

        Args:
            steps: the operation.
            rest: what to run after a change; by default all rounds that are owed.

        Raises:
            NodeLostError: if the others continue without this rank.
        """
        since, moved = self._membership.clock(), None
        while True:
            # The thread of the membership must not vote while this part of the operation runs.
            with self._membership.lock:
                subject = next(steps, None)
                changed = self._enter_newest_view()
            if changed:
                rest = rest or self.run_owed
                yield from self.across_views(rest(), rest)
                return
            if subject is None:
                return
            before, moved = moved, subject.moved()
            if moved != before:
                since = self._membership.clock()
            self._membership.waited(since)
            yield subject

    def together(self, operation: Callable[[], Steps]) -> Steps:
        """Drain, then run an operation of all nodes, such as an exact mean of the weights.

        It returns only when the operation is complete on all ranks. So if a node is lost in the
        meantime, either all others have the result, or all of them repeat the operation.
        """
        wanted = self.averages + 1
        while self._view.start.averages < wanted:
            view = self._view
            yield from self.across_views(self._levelled_first(operation))
            if self._view is view:
                self._membership.average_complete(wanted)
                yield from self.across_views(self._until_all_averaged(wanted))
            if self._view is view:
                break
        self.averages = wanted

    def _levelled_first(self, operation: Callable[[], Steps]) -> Steps:
        yield from self.drain()
        if not self.calendar.level:
            yield from self._level()
        yield from operation()

    def _until_all_averaged(self, count: int) -> Steps:
        membership = self._membership
        while membership.agreeing or not membership.all_averaged(count):
            yield Facts(f"rank {self.seat.rank} waits until all ranks have completed an average")

    # Commits: where nodes join ------------------------------------------------------------------

    @property
    def reductions(self) -> int:
        """Gradient reductions so far; all ranks have the same number at the same commit."""
        return self.calendar.reductions

    def join_at(self, reductions: int, averages: int) -> None:
        """Take over the counters of the other nodes, before this node joins."""
        with self._membership.lock:
            self.calendar = self.calendar.at(reductions)
            self.averages = averages

    def reduced_alone(self) -> None:
        """Count a reduction while there is no other node, since another one may join later.

        Raises:
            ConfigError: if this node is to join a running job, and has not joined yet.
        """
        if self._membership.joining:
            raise ConfigError(
                "this node was started to join a running job, but trains before it has joined. On "
                "all nodes, train in a function with @hvd.elastic.run, and call "
                "state.check_host_updates() after each step."
            )
        with self._membership.lock:
            self.calendar = self.calendar.at(self.number + 1)

    def average_with_new_nodes(self) -> Steps:
        """If nodes have joined at this commit, take the exact mean of all nodes."""
        with self._membership.lock:
            self._enter_newest_view()
        # If a node is lost meanwhile, the others may still be at this commit, and repeat the mean.
        # Otherwise the next round takes it.
        while not self.calendar.level and self._begins_here:
            self.commit()
            yield from self.across_views(self._level())

    @property
    def _begins_here(self) -> bool:
        """Whether the view begins at this rank's last commit, where all its ranks have waited."""
        return 0 < self._view.start.commit == self._membership.halt.commits

    # From one view to the next -----------------------------------------------------------------

    def _enter_newest_view(self) -> bool:
        """Continue in the newest view; returns whether it is new for this engine."""
        membership = self._membership
        if membership.failure:
            raise NodeLostError(membership.failure)
        if membership.view is self._view:
            return False
        for flight in self._flying:
            self._progress.release(flight)
        before, view = self.seat.values, membership.view
        joined, self._view = view.joined != self._view.joined, view
        together = joined or self._begins_here
        if together:
            self._rounds_begun = self.reductions
        self.calendar = self.calendar.among(view.start.rounds, together=together)
        self._sit(self._take(view, before.memory))
        self.seat.values.rates = before.rates
        return True

    def _run(self, order: Order) -> Steps:
        """Run, level or skip a round, once all ranks agree on the nodes that take part."""
        membership = self._membership
        while membership.agreeing or membership.view is not self._view:
            yield Facts(f"rank {self.seat.rank} waits until all ranks agree on the remaining nodes")
        # This round may become complete while the ranks agree on a new view. So from now on a new
        # view begins with a later round.
        self._rounds_begun = order.number + 1
        if order.action == "post":
            yield from super()._run(order)
            return
        if order.action == "level":
            yield from self._level()
        self.calendar = self.calendar.done(order)

    def _level(self) -> Steps:
        """Give all ranks the exact mean of what rounds exchange, and let the method start from it.

        Beside the weights this may be the optimizer's momentum.
        """
        memory, seat = self.seat.values.memory, self._seat_for_mean()
        slots = tuple(dict.fromkeys((WEIGHTS, *self.method.writes)))
        memory.load(slots)
        for slot in slots:
            yield from self.mean_of(seat, slot, MeanOfTrained(trained=self._trained))
        memory.save(slots)
        self._trained = True
        self.calendar = self.calendar.levelled()
        if not self.alone:
            self._do(Order("begin", self.number))

    def _seat_for_mean(self) -> Seat:
        """This rank's seat. If only one node is left, each of its ranks counts as a node.

        The loss may have interrupted the gather inside the node, so the weights of its ranks may
        differ.
        """
        seat = self.seat
        if not super().alone or not seat.siblings:
            return seat
        ranks = Cluster(tuple((rank,) for rank in seat.cluster.nodes[0]))
        return Seat(
            ranks, seat.rank, seat.layout, seat.wire, seat.values.memory, record=seat.record
        )

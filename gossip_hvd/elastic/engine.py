"""Lets an engine's rounds continue when nodes are lost, or new nodes join.

A round that waits for a lost peer goes on waiting until the ranks have agreed on a new view (see
``service.py``). ``guard`` then drops the operation, and ``Rounds.set_context`` drops its flights:
chunks that were merged stay merged, and all others keep this node's own values. Nothing is undone,
which would need copies of the weights of several rounds.

The view after a loss begins with round R, which no rank had begun before. A node that is behind
takes its steps up to R without exchanges. Then all remaining nodes take the exact mean of their
weights,

    x_i ← (1/n) Σ_j x_j ,

and the method starts again from there, as at the start of a job: its masses are 1, and its own
arrays have their first values. So every method continues correctly, whichever messages of older
rounds have arrived at which node. A chunk of these rounds was either mixed completely or not at
all, and is a weighted mean of nodes' values in both cases. Methods that name ``surviving`` arrays
take no mean and keep their state instead; see ``kept_state.py``.

The weights of a new node, which has not trained yet, do not count in this mean:

    x_i ← Σ_j m_j x_j / Σ_j m_j ,   m_j = 0 if node j is new, otherwise 1, or a site's ranks .

A round that exchanges gradients cannot be repaired afterwards, since optimizers keep what they were
given. So it has a two-phase commit: no rank steps until all have the result. After a loss either
all survivors keep it, or all repeat the round with their own gradients. Under all-reduce weights
and optimizer state therefore stay equal, and a new node is sent both at the step where it joins.
``kept_state.py`` does the same for methods whose own state goes on.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain
from typing import Any

from gossip_hvd.advice import either
from gossip_hvd.buffer.device import cut_grains
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.buffer.mixing import mean
from gossip_hvd.elastic.service import Membership
from gossip_hvd.elastic.view import Position, View
from gossip_hvd.engine.control import EngineControl
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.membership import FixedNodes
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.scheduler import Action
from gossip_hvd.engine.shard_votes import ShardVotes
from gossip_hvd.errors import ConfigError, NodeLostError
from gossip_hvd.failures.waits import Facts, Subject
from gossip_hvd.methods import Method
from gossip_hvd.methods.contract import Arrival, Context, Slots, State
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport import Wire

ContextInView = Callable[[View, Memory], RankContext]
"""Makes this rank's context in a view, with a wire that no other view uses."""


@dataclass(frozen=True)
class MeanOfTrained(Method):
    """Averages the nodes that have trained, and leaves out new ones.

    Attributes:
        trained: whether this node has.
    """

    trained: bool = True

    def note(self, state: State, number: int, context: Context) -> Sequence[float]:
        """Return m, the weight of this node in the mean."""
        return (float(self.trained),)

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        """Compute Σ m x / Σ m, or the mean of all nodes if all are new."""
        if arrival.stage.rule != "mean":
            super().apply(state, arrival, slots)
            return
        now = slots[arrival.slot]
        values, masses = [now, *arrival.received], arrival.masses
        notes = [arrival.own_note, *(arrival.notes[peer] for peer in arrival.peers)]
        counted = [i for i, note in enumerate(notes) if note[0]] or range(len(notes))
        scale = len(counted) / sum(masses[i] for i in counted)
        mean([values[i] for i in counted], now, [scale * masses[i] for i in counted])


class ElasticNodes(FixedNodes):
    """The membership of an engine that continues from each view to the next.

    Args:
        membership: this rank's; it reads from here how far this rank is.
        context_in: see ``ContextInView``.
        node_wire: to the ranks of this node, in all views.

    Attributes:
        engine: whose part this is.
        averages: how many operations of ``together`` are complete, most of them exact averages.
    """

    engine: Engine

    def __init__(self, membership: Membership, context_in: ContextInView, node_wire: Wire) -> None:
        self._membership, self._context_in, self._view = membership, context_in, membership.view
        self._node_wire = node_wire
        self._shard_votes: ShardVotes | None = None
        self.averages = self._rounds_begun = 0
        self._trained = not membership.joining
        self._uncommitted: int | None = None  # the round of gradients that is under way

    def first_context(self, memory: Memory) -> RankContext:
        """Return the context with which the engine is to be made."""
        return self._new_context(memory)

    def _new_context(self, memory: Memory) -> RankContext:
        ctx = self._context_in(self._view, memory)
        if ctx.siblings:
            ctx.shard_votes = self._shard_votes or ShardVotes(self._node_wire, ctx.siblings)
            self._shard_votes = ctx.shard_votes
            self._shard_votes.enter_view(self._view.number)
        return ctx

    def attach(self, engine: Engine, control: EngineControl) -> None:
        """Take the engine; if nodes have changed before, its first round is a mean."""
        self.engine, self._control = engine, control
        if self._view.number > 0:
            self._control.regroup(self._view.start.rounds)
        self._membership.position = self._position

    def _position(self) -> Position:
        rounds = self.engine.number if self._uncommitted is None else self._uncommitted
        if (newest := self._membership.view) is not self._view and self._begins_at_commit(newest):
            # Entering it will leave out the pending rounds, perhaps after this rank's vote. A rank
            # that misses this view must skip them too, so the next view has to begin after them.
            rounds = self.reductions
        return Position(max(rounds, self._rounds_begun), self.averages)

    @property
    def steps_alike(self) -> bool:
        """Whether the next round exchanges gradients, so that a new node needs the exact state."""
        return self.engine.method.when(self.reductions) == "reduction"

    @contextmanager
    def newest(self) -> Iterator[None]:
        """Enter the newest view, and keep the membership's thread from voting meanwhile."""
        with self._membership.lock:
            self._enter_newest_view()
            yield

    def may_start(self, number: int) -> bool:
        """Return whether a round may start early, which it may not while ranks agree on a view.

        If it may, any new view begins with a later round.
        """
        with self._membership.lock:
            if self._membership.agreeing or self._membership.view is not self._view:
                return False
            if self.engine.method.when(number) == "step":
                self._rounds_begun = number + 1
            return True

    def guard(self, steps: Steps, rest: Callable[[], Steps] | None = None) -> Steps:
        """Run an operation of this engine, also if the view changes in the meantime.

        After a change, the exchange in flight is dropped, and the pending rounds run in the new
        view. Only collectives between the node's GPUs are completed first.

        Args:
            steps: the operation.
            rest: what to run after a change; by default all rounds that are pending.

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
                rest = rest or self.engine.run_pending
                finish = self._shard_votes.finish if self._shard_votes else None
                yield from self.guard(chain(finish() if finish else (), rest()), rest)
                return
            if subject is None:
                return
            before, moved = moved, subject.moved()
            if moved != before:
                since = self._membership.clock()
            self._membership.waited(since)
            yield subject

    def together(self, operation: Callable[[], Steps]) -> Steps:
        """Run an operation of all nodes, such as an exact mean of the weights.

        It returns only when the operation is complete on all ranks. So if a node is lost in the
        meantime, either all others have the result, or all of them repeat the operation.
        """
        wanted = self.averages + 1
        while self._view.start.averages < wanted:
            view = self._view
            yield from self.guard(operation())
            if self._view is view:
                self._membership.average_complete(wanted)
                yield from self.guard(self._until_all_averaged(wanted))
            if self._view is view:
                break
        self.averages = wanted

    def _until_all_averaged(self, count: int) -> Steps:
        membership = self._membership
        while membership.agreeing or not membership.all_averaged(count):
            membership.poll()  # Its thread would let a step wait for milliseconds.
            yield Facts(f"rank {self.engine.rank} waits until all ranks have completed an average")

    # Commits: where nodes join ------------------------------------------------------------------

    @property
    def reductions(self) -> int:
        """Gradient reductions so far; all ranks have the same number at the same commit."""
        return self.engine.reductions

    @property
    def counters(self) -> tuple[Any, ...]:
        """The arguments of ``join_at`` on a new node, as plain values."""
        return self.reductions, self.averages

    def join_at(self, reductions: int, averages: int, *more: Any) -> None:
        """Take over the counters of the other nodes, before this node joins."""
        with self._membership.lock:
            self.engine.continue_at(reductions)
            self.averages = averages

    def reduced_alone(self) -> None:
        """Count a reduction while there is no other node, since another one may join later.

        Raises:
            ConfigError: if this node is to join a running job, and has not joined yet.
        """
        if self._membership.joining:
            remedy = either(
                horovod="train in a function with @hvd.elastic.run, and call "
                "state.check_host_updates() after each step",
                attach="loop over gossip.steps(…) after attach",
            )
            raise ConfigError(
                "this node was started to join a running job, but trains before it has joined. On "
                f"all nodes, {remedy}."
            )
        with self._membership.lock:
            self.engine.continue_at(self.reductions + 1, begun=self._control.method_has_begun)

    def average_with_new_nodes(self) -> Steps:
        """If nodes have joined at this commit, take the exact mean of all nodes."""
        with self._membership.lock:
            self._enter_newest_view()
        # If a node is lost meanwhile, the others may still be at this commit, and repeat the mean.
        # Otherwise the next round takes it.
        while not self._control.synchronized and self._begins_at_commit(self._view):
            self.engine.commit()
            yield from self.guard(self.resynchronize())

    def _begins_at_commit(self, view: View) -> bool:
        """Whether a view begins at this rank's last commit, where all its ranks have waited."""
        return 0 < view.start.commit == self._membership.halt.commits

    # From one view to the next -----------------------------------------------------------------

    def _enter_newest_view(self) -> bool:
        """Move the engine to the newest view; return whether that view is new for it."""
        membership = self._membership
        if membership.failure:
            raise NodeLostError(membership.failure)
        if membership.view is self._view:
            return False
        before, view = self._control.values, membership.view
        joined, self._view = view.joined != self._view.joined, view
        together = joined or self._begins_at_commit(self._view)
        if together:
            self._rounds_begun = self.reductions
        self._regroup(self._new_context(before.memory), together=together)
        self._control.values.rates = before.rates
        return True

    def _regroup(self, ctx: RankContext, *, together: bool) -> None:
        self._control.regroup(self._view.start.rounds, together=together)
        self._control.set_context(ctx)

    def run(self, action: Action, round_: Callable[[], Steps]) -> Steps:
        """Run, skip or replace a round by the mean, once all ranks agree on the view."""
        yield from self._wait_for_agreement()
        if self.engine.method.when(action.number) == "reduction" and action.kind != "skip":
            yield from self._run_gradient_round(action.number, round_)
            return
        # This round may become complete while the ranks agree on a new view. So from now on a new
        # view begins with a later round.
        self._rounds_begun = action.number + 1
        if action.kind == "post":
            yield from round_()
            return
        if action.kind == "resynchronize":
            yield from self.resynchronize()
        self._control.apply_action(action)

    def _wait_for_agreement(self) -> Steps:
        membership, rank = self._membership, self.engine.rank
        while membership.agreeing or membership.view is not self._view:
            yield Facts(f"rank {rank} waits until all ranks agree on the remaining nodes")

    def _run_gradient_round(self, number: int, round_: Callable[[], Steps]) -> Steps:
        """Run a round of gradients until all nodes of one view have its result."""
        engine, pending = self.engine, self.engine.pending
        values = self._control.values
        values.memory.load([GRADIENTS])
        restore = values.snapshot(GRADIENTS, cut_grains(engine.layout), on_device=True)

        def attempt() -> Steps:
            yield from self._wait_for_agreement()
            if not self._control.synchronized:
                yield from self.resynchronize()
            yield from round_()

        self._uncommitted = number
        while not (yield from self._run_with_commit(attempt())):
            restore()
            self._control.values.memory.save([GRADIENTS])
            engine.continue_at(number, pending=pending)
        self._uncommitted = None

    def _run_in_this_view(self, steps: Steps) -> Steps:
        """Run an operation until it is complete, or the view changes."""
        return self.guard(steps, rest=lambda: iter(()))

    def _run_with_commit(self, steps: Steps) -> Generator[Subject, None, bool]:
        """Run an operation of all nodes with a two-phase commit.

        Returns:
            On all remaining ranks alike, True if it is complete, or False if they must undo it.
        """
        view, wanted = self._view, self.averages + 1
        yield from self._run_in_this_view(steps)
        if self._view is view and len(view.nodes) == 1:
            return True  # It is not counted: ranks that know that they are alone run no round.
        if self._view is view:
            self._membership.average_complete(wanted)
            yield from self._run_in_this_view(self._until_all_averaged(wanted))
        if self._view is view or self._view.start.averages >= wanted:
            self.averages = wanted
        return self.averages == wanted

    def resynchronize(self) -> Steps:
        """Give all ranks the exact mean of what rounds exchange, and let the method start from it.

        Beside the weights this may be the optimizer's momentum.
        """
        memory, ctx = self._control.values.memory, self._context_for_mean()
        slots = tuple(dict.fromkeys((WEIGHTS, *self.engine.method.writes)))
        slots = tuple(slot for slot in slots if slot != GRADIENTS)
        memory.load(slots)
        for slot in slots:
            yield from self._control.average_slot(ctx, slot, MeanOfTrained(trained=self._trained))
        memory.save(slots)
        self._trained = True
        self._control.mark_synchronized()

    def _context_for_mean(self) -> RankContext:
        """Return the context of the mean; the ranks of a single node count as nodes.

        The loss may have interrupted the gather inside the node, so the weights of its ranks may
        differ.
        """
        ctx = self._control.ctx
        if len(ctx.cluster.nodes) > 1 or not ctx.siblings:
            return ctx
        ranks = Cluster(tuple((rank,) for rank in ctx.cluster.nodes[0]))
        return RankContext(
            ranks, ctx.rank, ctx.layout, ctx.wire, ctx.values.memory, record=ctx.record
        )

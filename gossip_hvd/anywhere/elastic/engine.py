"""Lets an engine's rounds continue when nodes are lost, or new nodes join.

A round that waits for a lost peer goes on waiting until the ranks have agreed on a new view (see
``service.py``). ``guard`` then drops the operation and its flights: chunks that were applied stay
applied, and all others keep this node's own values. Gossip is not undone, which would need copies
of the weights of several rounds.

The view after a loss begins with round R, which no rank had begun before. A node that is slower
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

If a round of gossip before the local step is dropped, as in DecentLaM, the node steps with its own
gradients.

A mean of gradients cannot be repaired afterwards, since optimizers keep what they were given. So it
is a transaction (``transactions.py``): a rank steps as soon as it has the mean, and keeps a copy of
it. After a loss the survivors that lack this mean fetch it; if none has stepped, all repeat the
round with their own gradients. Under all-reduce weights and optimizer state therefore stay equal,
and a new node is sent both at the step where it joins.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache, partial
from itertools import chain
from typing import Any, cast

import numpy as np

from gossip_hvd.advice import either
from gossip_hvd.anywhere.elastic.service import Membership
from gossip_hvd.anywhere.elastic.transactions import Missing, Transactions
from gossip_hvd.anywhere.elastic.view import Position, View
from gossip_hvd.buffer.device import cut_grains
from gossip_hvd.buffer.memory import Bytes, Memory, PlainMemory
from gossip_hvd.engine.control import EngineControl
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.flights.shard_votes import ShardVotes
from gossip_hvd.engine.membership import FixedNodes
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.weights.values import Snapshot
from gossip_hvd.errors import ConfigError, NodeLostError
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods import RoundedAllReduce
from gossip_hvd.methods.mean_of_trained import MeanOfTrained
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS, Round
from gossip_hvd.transport import Wire

ContextInView = Callable[[View, Memory], RankContext]
"""Makes this rank's context in a view, with a wire that no other view uses."""


def _averages_gradients(plan: Round) -> bool:
    return plan.is_mean and plan.slots == (GRADIENTS,)


class ElasticNodes(FixedNodes):
    """The membership of an engine that continues from each view to the next.

    Args:
        membership: this rank's; it reads from here how far this rank is.
        context_in: see ``ContextInView``.
        lasting_wire: to all ranks, in all views.

    Attributes:
        engine: whose part this is.
    """

    engine: Engine

    def __init__(
        self, membership: Membership, context_in: ContextInView, lasting_wire: Wire
    ) -> None:
        self._membership, self._context_in, self._view = membership, context_in, membership.view
        self._lasting_wire = lasting_wire
        self._transactions = Transactions(membership, lasting_wire)
        self._shard_votes: ShardVotes | None = None
        self._rounds_begun = 0
        self._trained = not membership.joining
        self._has_common_rms = not self._view.number
        # Of the open transaction: what follows if ``guard`` drops it, the round that is repeated
        # then, and the result that this rank waits for.
        self._if_dropped: list[Callable[[], None]] = []
        self._uncommitted: int | None = None
        self._missing: Missing | None = None
        self._holds_view = self._inner_guard_waits = False

    def first_context(self, memory: Memory) -> RankContext:
        """Return the context with which the engine is to be made."""
        return self._new_context(memory)

    def _new_context(self, memory: Memory) -> RankContext:
        ctx = self._context_in(self._view, memory)
        if ctx.siblings:
            ctx.shard_votes = self._shard_votes or ShardVotes(self._lasting_wire, ctx.siblings)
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
        return Position(max(rounds, self._rounds_begun), self._transactions.committed)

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

    def guard(self, steps: Steps, rest: Callable[[], Steps] | None = None) -> Steps:
        """Run an operation of this engine, also if the view changes in the meantime.

        This is the one place where a new view interrupts an operation. If the view completes the
        open transaction, the operation goes on with a survivor's result. Otherwise it is dropped
        with its flights, its transaction is undone, and ``rest`` runs in the new view. Guards may
        be nested, and only the innermost one acts; no transaction may contain one.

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
                self._inner_guard_waits = False
                subject = next(steps, None)
                if not self._inner_guard_waits:
                    subject = subject and (self._fetch_missing_result() or subject)
                    if self._enter_newest_view():
                        steps = chain(self._clean_up(), (rest or self.engine.run_pending)())
                        since = self._membership.clock()
                        continue
                self._inner_guard_waits = subject is not None
            if subject is None:
                return
            before, moved = moved, subject.moved()
            if moved != before:
                since = self._membership.clock()
            self._membership.waited(since)
            yield subject

    def _fetch_missing_result(self) -> Subject | None:
        """If a survivor has committed a result that this rank waits for, poll for its copy."""
        missing = self._missing_result() if self._transactions.behind else None
        return self._transactions.fetch(missing) if missing else None

    def _missing_result(self) -> Missing | None:
        return self._missing

    def _clean_up(self) -> Steps:
        """End a dropped operation: complete its collectives between GPUs, and undo its changes."""
        if self._shard_votes and self._shard_votes.finish:
            yield from self._shard_votes.finish()
        for repair in self._if_dropped:
            repair()
        self._close_transaction()

    def _within_node(self, steps: Steps) -> Steps:
        """Run the rest of a committed transaction; it needs no other node, and is never dropped."""
        self._holds_view = True
        yield from steps
        self._holds_view = False

    # The points of a round ---------------------------------------------------------------------

    def may_start(self, number: int) -> bool:
        """Return whether a round may start early, which it may not while ranks agree on a view.

        If it may, any new view begins with a later round.
        """
        with self._membership.lock:
            if self._membership.agreeing or self._membership.view is not self._view:
                return False
            if self._normalizes and not self._has_common_rms:
                return False
            if self.engine.method.when(number) == "step":
                self._rounds_begun = number + 1
            return True

    def begin_round(self, number: int) -> Steps:
        """Wait while ranks agree on a view; then open the transaction of a mean of gradients."""
        if not self._has_common_rms and number >= self._view.start.rounds:
            yield from self._share_running_rms()
        yield from self._transactions.wait_for_decision()
        engine = self.engine
        # The round may become complete while ranks agree on a view, which must begin after it.
        self._rounds_begun = max(self._rounds_begun, number + 1)
        if engine.method.when(number) == "step" or engine.alone or not self._control.synchronized:
            return
        self._if_dropped.append(partial(self._change, GRADIENTS, self._copy_of(GRADIENTS).restore))
        if engine.method.needs.replicated or _averages_gradients(engine.plan(number)):
            self._repeat_if_dropped(number, engine.pending)
            self._await_mean(partial(self._take_mean, GRADIENTS))

    @property
    def _normalizes(self) -> bool:
        method = self.engine.method
        return isinstance(method, RoundedAllReduce) and method.is_normalized

    def _share_running_rms(self) -> Steps:
        """Give all nodes one running RMS: new ones lack it, and others may lack its last update."""
        ctx = self._control.ctx
        if self._normalizes:
            memory = PlainMemory({WEIGHTS: ctx.rms.logarithms()})
            mean = MeanOfTrained(trained=ctx.rms.has_history)
            yield from self._control.average_slot(ctx.on(memory), WEIGHTS, mean)
            ctx.rms.take_logarithms(memory[WEIGHTS])
        else:
            ctx.rms.forget()
        self._has_common_rms = True

    def end_round(self, number: int) -> Steps:
        """Commit a mean of gradients, without waiting for other ranks."""
        if self._missing is None:
            self._close_transaction()
        else:
            yield from self._commit_mean(GRADIENTS)

    # Means of a whole slot, which commit at once ------------------------------------------------

    def _await_mean(self, take: Callable[[Mapping[int, Bytes]], None]) -> None:
        """Let ``take`` get the mean from a survivor that commits it, if a node is lost."""
        self._missing = Missing(lambda rank: {rank: self.engine.layout.nbytes}, take)

    def _commit_mean(self, slot: str) -> Steps:
        """Commit the mean that this rank has in a slot, and keep a copy for those that lack it."""
        self._missing = None
        yield from self._transactions.wait_for_decision()
        self._close_transaction()  # It frees the copy of this rank's own values.
        result, nbytes = self._copy_of(slot), self.engine.layout.nbytes

        @cache
        def on_host() -> Bytes:
            result.read(out := np.zeros(nbytes, np.uint8))
            return out

        self._transactions.keep(lambda rank: on_host())
        self._transactions.commit()

    def _take_mean(self, slot: str, results: Mapping[int, Bytes]) -> None:
        """Commit with a survivor's mean; it is written once no flight receives into the slot."""
        (result,) = results.values()

        def write() -> None:
            for chunk in cut_grains(self.engine.layout):
                data = result[chunk.start : chunk.stop]
                self._control.values.memory.write(slot, chunk.start, chunk.stop, data)

        self._close_transaction()
        self._transactions.keep(lambda rank: result)
        self._transactions.commit()
        self._if_dropped.append(partial(self._change, slot, write))

    def _copy_of(self, slot: str) -> Snapshot:
        self._control.values.memory.load([slot])
        return self._control.values.snapshot_in_place(slot)

    def _change(self, slot: str, write: Callable[[], None]) -> None:
        self._control.values.memory.load([slot])
        write()
        self._control.values.memory.save([slot])

    # Transactions ------------------------------------------------------------------------------

    def transaction(self, steps: Iterable[Subject]) -> Generator[Subject, None, Any]:
        """Run an exchange of all ranks with a two-phase commit, and return what it returns."""
        alone = self.engine.alone  # Ranks that know this may not even call, so it is not counted.
        result = yield from cast("Generator[Subject, None, Any]", steps)
        if not alone:
            yield from self._transactions.commit_in_two_phases()
        self._close_transaction()
        return result

    def together(
        self,
        drain: Callable[[], Steps],
        operation: Callable[[], Steps],
        afterwards: Callable[[], Steps],
    ) -> Steps:
        """Drain and run the operation, as often as it takes to complete it in one view."""
        committed = False

        def attempt() -> Steps:
            nonlocal committed
            yield from self.transaction(operation())
            committed = True
            yield from self._within_node(afterwards())

        while not committed:
            yield from drain()
            yield from self.guard(attempt(), rest=lambda: iter(()))

    def _repeat_if_dropped(self, number: int, pending: int) -> None:
        """Let this round be due again in the next view, unless the open transaction commits."""

        def rewind() -> None:
            self.engine.continue_at(number, pending=pending, begun=self._control.method_has_begun)

        self._uncommitted, self._rounds_begun = number, min(self._rounds_begun, number)
        self._if_dropped.append(rewind)

    def _close_transaction(self) -> None:
        self._if_dropped, self._uncommitted, self._missing = [], None, None

    # Commits: where nodes join ------------------------------------------------------------------

    @property
    def reductions(self) -> int:
        """Gradient reductions so far; all ranks have the same number at the same commit."""
        return self.engine.reductions

    @property
    def counters(self) -> tuple[Any, ...]:
        """The arguments of ``join_at`` on a new node, as plain values."""
        return self.reductions, *self.engine.tuner.stored()

    def join_at(self, reductions: int, *tuning: Any) -> None:
        """Take over the counters of the other nodes, before this node joins."""
        with self._membership.lock:
            self.engine.continue_at(reductions)
            if tuning:
                self.engine.take_over_tuning(tuning)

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
        """Move the engine to the newest view; return whether it has moved.

        It stays until it has completed all transactions that a survivor has committed.
        """
        membership = self._membership
        if membership.failure:
            raise NodeLostError(membership.failure)
        if membership.view is self._view or self._transactions.behind or self._holds_view:
            return False
        before, view = self._control.values, membership.view
        joined, self._view = view.joined != self._view.joined, view
        self._transactions.enter(view)
        together = joined or self._begins_at_commit(self._view)
        if together:
            self._rounds_begun = self.reductions
        self._regroup(self._new_context(before.memory), together=together)
        self._control.values.rates = before.rates
        return True

    def _regroup(self, ctx: RankContext, *, together: bool) -> None:
        self._control.regroup(self._view.start.rounds, together=together)
        ctx.rms.restore(self._control.ctx.rms.saved())
        self._has_common_rms = False
        self._control.set_context(ctx)

    def resynchronize(self) -> Steps:
        """Give all ranks the exact mean of what rounds exchange, and let the method start from it.

        Beside the weights this may be the optimizer's momentum.
        """
        memory, ctx = self._control.values.memory, self._context_for_mean()
        slots = tuple(dict.fromkeys((WEIGHTS, *self.engine.method.writes)))
        slots = tuple(slot for slot in slots if slot != GRADIENTS)
        slots += self._control.ctx.drift_correction.of_method(self.engine.method).slots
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
        return ctx if len(ctx.cluster.nodes) > 1 else ctx.with_ranks_as_nodes()

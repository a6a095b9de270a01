"""The engine: runs the rounds of one model on one rank.

The life of a step, from top to bottom in ``Engine``:

    ready         a gradient is final     its chunks are sent, if the timing is "backward"
    reduced       all gradients are       a round is due; an all-reduce is waited for here
    before_step   the optimizer begins    the method may prepare the weights
    after_step    it has stepped          send the chunks that are left, wait, mix

Every operation that waits is a generator that yields what it waits for. A caller may block on it
(``progress.drive``), poll it from a hook, or, in a simulation, alternate with other ranks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property, partial
from typing import TYPE_CHECKING

import numpy as np

from gossip_hvd.buffer.layout import LARGE_IF_ROUNDED, Chunk
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.backward import (
    EarlyRound,
    PipelinedMean,
    PredictedGossip,
    Source,
    Staging,
    gossips_early,
    pipelined_chunk,
    why_it_blocks,
)
from gossip_hvd.engine.chunks import Lane, Posted
from gossip_hvd.engine.deferred import Deferred
from gossip_hvd.engine.edits import Edits, PruningNotice, RestartNotice, sample_of
from gossip_hvd.engine.flat_means import FlatMeans
from gossip_hvd.engine.flight import Flight
from gossip_hvd.engine.progress import CallerProgress, Progress, Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.scheduler import ROUNDS, Order, Scheduler
from gossip_hvd.engine.vote import Vote
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods.contract import Context, Method, State
from gossip_hvd.methods.plan import (
    BACKWARD,
    GRADIENTS,
    WEIGHTS,
    Round,
    damped,
    damping,
    exact_mean,
    halved,
    of_method,
    weighted,
)

if TYPE_CHECKING:
    from gossip_hvd.engine.tuner import AutoTuner

log = logging.getLogger("gossip_hvd")


class FixedNodes:
    """The membership of an engine whose nodes never change; ``elastic/engine.py`` has the other."""

    def attach(self, engine: Engine) -> None:
        """The engine has been made."""

    def newest(self) -> AbstractContextManager[None]:
        """Within it the engine has the newest nodes, and they stay."""
        return nullcontext()

    def may_start(self, number: int) -> bool:
        """Whether this round may start now, before it is due."""
        return True

    def guard(self, steps: Steps, rest: Callable[[], Steps] | None = None) -> Steps:
        """Run an operation of the engine; if nodes change meanwhile, ``rest`` in its place."""
        return steps

    def run(self, order: Order, round_: Callable[[], Steps]) -> Steps:
        """Run a round that is due."""
        return round_()

    def together(self, operation: Callable[[], Steps]) -> Steps:
        """Run an operation that all nodes have to complete."""
        return operation()

    def level(self) -> Steps:
        """Give all nodes the mean of their weights, after nodes have changed."""
        return iter(())

    def average_with_new_nodes(self) -> Steps:
        """Begin to train with nodes that have just joined."""
        return iter(())

    def reduced_alone(self) -> None:
        """The node has averaged its gradients, and no round follows."""


class Engine:
    """Runs one method's rounds for one model on one rank.

    Args:
        ctx: this rank's place, wire and values.
        method: plans the rounds and mixes what arrives.
        seed: of every random choice; equal on all ranks.
        timing: ``"blocking"`` (``"atc"``): exchange after the local step, x ← Σ W (x − γd);
            ``"backward"``: the same, but chunks leave when they are ``ready``, if the method allows
            it; ``"delayed"`` (``"awc"``): exchange during the next step, x ← Σ W x − γ d(x).
        staleness: under AWC, how many steps an exchange may be late before a step waits for it. If
            the method is ``linear``, the next round is sent meanwhile; otherwise it stays pending.
        progress: polls exchanges while the program computes; by default the caller does.
        tuner: chooses timing and wire after some rounds; None if they are given.
        membership: says which nodes take part; by default they never change.

    Attributes:
        scheduler: the scheduler: which rounds have run, and what follows from an event.
        sequence: the number of the last flight, equal on all ranks.
        means: runs the rounds of a method that has a ``Reducer``; otherwise None.
        loss: of this node, equal on all its ranks; for methods with ``needs_loss``.
        edits: notices that the program has changed the weights; None if the method keeps nothing
            but differences between nodes.
    """

    ctx: RankContext
    state: State

    def __init__(
        self,
        ctx: RankContext,
        method: Method,
        *,
        seed: int = 0,
        timing: str = "atc",
        staleness: int = 0,
        progress: Progress | None = None,
        tuner: AutoTuner | None = None,
        membership: FixedNodes | None = None,
    ) -> None:
        self.method, self.staleness, self._seed = method, staleness, seed
        self.scheduler = Scheduler.of(method, of_method(timing), staleness)
        self.tuner, self.membership = tuner, membership or FixedNodes()
        self.loss: float | None = None
        self.means: FlatMeans | None = None
        self._timing = timing
        self._progress: Progress = progress or CallerProgress()
        self._flying: list[Flight] = []
        self._early: EarlyRound | None = None
        self.set_context(ctx)
        self.method.require_timing(self.timing)
        self.membership.attach(self)

    def set_context(self, ctx: RankContext) -> None:
        """Take a place among nodes, where the method starts; exchanges under way are dropped."""
        for one in self._polled:
            self._progress.release(one)
        if self._early:
            self._early.close()
        method, nodes = self.method, len(ctx.cluster.nodes)
        if method.needs.replicated:
            large = LARGE_IF_ROUNDED if method.needs.quantized else ctx.large
            ctx = ctx.recut(large=large, largest_in_mean=pipelined_chunk(ctx.layout))
        self.ctx, self._values = ctx, ctx.values
        self.state = method.start(nodes, len(ctx.layout.segments), self._seed)
        for names, size, arrays in (
            (method.arrays, ctx.share.nbytes, self._values.arrays),
            (method.replicas, ctx.layout.nbytes, self._values.replicas),
        ):
            for name in names:
                arrays.setdefault(name, np.zeros(size, np.uint8))
        ctx.lanes += [Lane() for _ in range(self.scheduler.beside + 1 - len(ctx.lanes))]
        self._flying.clear()
        self.sequence, self._early, self._blocks, self._unpruned = 0, None, False, False
        self._staging: Staging | None = None
        self._overwritten: list[tuple[Chunk, Array]] | None = None
        self._make_reducer()
        if self.tuner:  # Other nodes may have other links.
            self.tuner.use(self, None)

    def retime(self, method: Method, timing: str, wire_dtype: str | None) -> None:
        """Go on with another timing and wire; all ranks must call, with nothing in flight."""
        reduced_late = self.method.reduces_late(self.timing)
        self.method, self.scheduler = method, self.scheduler.timed(of_method(timing))
        self._timing = timing
        self.ctx, self._staging = self.ctx.recut(wire_dtype=wire_dtype), None
        if self.method.reduces_late(timing) != reduced_late:
            self._make_reducer()

    def _make_reducer(self) -> None:
        ctx, method, reducer = self.ctx, self.method, None
        if method.reduces_late(self.timing):
            reducer = method.reducer(ctx.layout, len(ctx.cluster.nodes), self.staleness)
        self.means = FlatMeans(ctx, reducer, self._progress, method.name) if reducer else None
        watched = method.anchored or reducer is not None
        self.edits = Edits(ctx.layout, masks=reducer is not None) if watched else None

    @property
    def timing(self) -> str:
        """As the method sees it now: ``"atc"``, also during backward, or ``"awc"``."""
        return self.scheduler.timing

    @property
    def backward(self) -> bool:
        """Whether rounds start during backward; equal on all ranks."""
        return self._timing == BACKWARD and not why_it_blocks(self.method)

    @property
    def number(self) -> int:
        """Rounds posted so far; the next one has this number."""
        return self.scheduler.posted

    @property
    def pending(self) -> int:
        """Completed gradient reductions whose round has not been posted."""
        return self.scheduler.pending

    @property
    def alone(self) -> bool:
        """True with one node whose ranks have equal weights: nothing is exchanged."""
        return len(self.ctx.cluster.nodes) == 1 and self.scheduler.level

    @property
    def in_flight(self) -> bool:
        """True while an exchange is under way behind the computation."""
        return bool(self._flying or (self.means and self.means.flying))

    @property
    def posted(self) -> Posted | None:
        """What the newest exchange under way has sent; None if there is none."""
        newest = self._flying[-1] if self._flying else None
        return None if newest is None or newest.ignored else newest.posted

    def learn(self, rates: float | Sequence[float]) -> None:
        """Report the learning rate of the next step: one for all fields, or one for each."""
        self._values.learn(rates)

    # The life of a step: what follows from each event is in ``Scheduler.orders`` ----------------

    def ready(self, fields: Iterable[int], source: Source) -> None:
        """Backward has finished the gradients of these fields: send their chunks, if possible."""
        if self._early is None and not self._blocks:
            if self.tuner:
                self.tuner.backward_begins()
            idle = not (self.pending or self.deferred or self.alone) and self.scheduler.level
            if self.backward and idle and self.membership.may_start(self.number):
                self._early = self._start_early(source)
            if self._early is None:
                self._blocks = True
                return
            self._progress.take(self._early)
        if self._early is not None and not self.pending:
            self._early.add(fields)
            self._progress.wake()
            self.poll()

    def end_of_backward(self) -> None:
        """Copy what is still to be sent of the gradients, before the program may change them."""
        self._blocks = False
        if self._early is not None:
            self._progress.release(self._early)
            self._early.poll()
            self._progress.take(self._early)

    def reduced(self) -> Steps | None:
        """The node has averaged its gradients: one more round is pending.

        Returns:
            The operation that runs it, if the local step needs its result; otherwise None.
        """
        with self.membership.newest():
            self._notice_edit()
            if self.ctx.wire_dtype:
                self._pruning.reduced(self.ctx)
            orders = list(self.scheduler.orders("reduced"))
            while orders and orders[0].action not in ROUNDS:
                self.do(orders.pop(0))
        return self.membership.guard(self._carry_out(orders), self._after_step) if orders else None

    def before_step(self) -> None:
        """The optimizer is about to step."""
        self._unpruned = bool(self.method.arrays)
        for order in self.scheduler.orders("before_step"):
            self.do(order)

    def after_step(self) -> Steps:
        """The optimizer has stepped, or leaves the step out: run the rounds that are due."""
        return self.membership.guard(self._after_step(), self._after_step)

    def _after_step(self) -> Steps:
        if self.means and self.scheduler.stepping is not None:
            self.means.reducer.stepped()
        orders = list(self.scheduler.orders("after_step"))
        if orders and orders[0].action == "after_step":  # The method's hook completes the step.
            self.do(orders.pop(0))
        # Rounds on a copy change nothing: the next reduction looks for an edit.
        watched = self.edits if self.deferred is None else None
        if watched and (now := self._sample()) is not None:
            watched.stepped(now)
        yield from self._carry_out(orders)
        if watched and WEIGHTS in self.method.writes:
            self._note_mixing()

    def step_failed(self) -> bool:
        """The local step has raised; returns whether the method had changed the weights for it."""
        stepping, self.scheduler = self.scheduler.stepping, self.scheduler.between_steps()
        return stepping is not None and bool({*self.method.hooks} - {"begin"}) and not self.alone

    def run_pending(self) -> Steps:
        """Run every round that is pending, even if staleness allows to wait: peers may need it."""
        if changes := bool(self.pending) and self.deferred is None:
            self._notice_edit()
        yield from self._carry_out(self.scheduler.due(awaited=True))
        if changes:
            self._note_mixing()

    def replaced(self) -> None:
        """The program has replaced the weights: forget what belongs to the old ones."""
        for order in self.scheduler.orders("replaced"):
            self.do(order)
        if self.means:
            self.means.reducer.replaced()

    # Weights that change from outside; the rule is in ``methods/contract.py`` --------------------

    @property
    def edited(self) -> bool:
        """Whether the method's state may belong to other weights than this rank has now."""
        if self.edits is None or not self.scheduler.begun:
            return True
        now = self._sample()
        if now is None or not self.edits.known:
            return self.method.anchored
        return bool(self.edits.found(now, surely=False)[0])

    def before_broadcast(self, *, edited: bool, whole: bool) -> Steps:
        """One rank's weights are about to replace those of all others; all ranks must call.

        Args:
            edited: whether ``edited`` is true on that rank, or ``edits.origins`` differ between
                ranks: anchors that have begun apart are not made equal with the weights.
            whole: whether all weights are sent, and not only some tensors.
        """
        self._overwritten = None
        if self.edits is None:
            edited = whole
        if edited:
            self.replaced()
        elif whole:
            self._leave_out()
        for flight in self._unmerged:
            flight.apart = flight.ignored
        yield from self._drain()
        if whole and not edited and self.scheduler.begun:
            cells = list(self._values.shard_chunks()) if self.method.arrays else []
            self._values.memory.load([WEIGHTS] if cells else [])
            self._overwritten = [(cell, self._values.of(WEIGHTS, cell).copy()) for cell in cells]

    def after_broadcast(self) -> None:
        """This rank has the weights that were sent."""
        cells, self._overwritten = self._overwritten, None
        if cells:
            self._values.memory.load([WEIGHTS])
            self._values.overwritten(cells, self.method, self.state, self.number)
        self._note_mixing()
        self._pruning.levelled(self.ctx, self.method)

    @cached_property
    def _pruning(self) -> PruningNotice:
        return PruningNotice()

    @cached_property
    def _restarts(self) -> RestartNotice:
        return RestartNotice()

    def _leave_out(self) -> None:
        """Merge nothing of the exchanges under way, nor what has been merged into a copy."""
        if self.deferred is not None:
            self._values.memory = self.deferred.under
        for flight in self._unmerged:
            flight.ignored = True
        self.state = self.method.levelled(self.state)

    def _sample(self) -> Array | None:
        """Of the program's weights, as one row; None if no edits are looked for now."""
        if self.edits is None or self.alone:
            return None
        if (found := sample_of(self._values.memory, self.ctx.layout, self.edits.places)) is None:
            self.edits.restore({})
            return None
        return found[None]

    def _notice_edit(self) -> None:
        if self.edits and (now := self._sample()) is not None and self.edits.notice(now)[0]:
            log.info(
                "gossip_hvd: rank %d: the program has changed the weights before round %d, so "
                "method %r starts again from them.",
                *(self.ctx.rank, self.scheduler.reductions, self.method.name),
            )
            self._restarts.restarted(self.ctx, self.method, self.scheduler.reductions)
            self.replaced()

    def _note_mixing(self, *, or_back: bool = False) -> None:
        if self.edits and (now := self._sample()) is not None:
            self.edits.mixed(now, or_back=or_back)

    def _prune(self, plan: Round) -> None:
        """Before the first exchange or merge of a step; the weights are loaded."""
        if self._unpruned and plan.stages and self.scheduler.stepping is not None:
            self._unpruned = False
            self._values.prune()

    # Orders ------------------------------------------------------------------------------------

    def _carry_out(self, orders: Iterable[Order]) -> Steps:
        late = False
        for order in orders:
            if order.patient and self._flying:
                late = late or not (yield from self._arrived())
            if order.action not in ROUNDS:
                self.do(order)
            elif not (late and order.patient):
                yield from self._run(order)

    def do(self, order: Order) -> None:
        """Carry out an order that concerns this rank only."""
        self.scheduler = self.scheduler.done(order)
        if order.action == "begin":
            alone = len(self.ctx.cluster.nodes) == 1
            self._values.begin(self.method, self.state, order.number, alone=alone)
            if self.edits and (now := self._sample()) is not None:
                self.edits.begins(now)
        elif order.action == "forget":
            self._leave_out()
        elif order.action in self.method.hooks and not self.alone:
            self._context()  # Raises if a report is missing.
            self._values.call(order.action, self.method, self.state, order.number)

    def poll(self) -> None:
        """Poll the exchanges in flight once, unless a thread does it."""
        if isinstance(self._progress, CallerProgress):
            for one in self._polled:
                self._progress.arrived(one)

    @property
    def _unmerged(self) -> list[Flight]:
        """The flights that will change the weights."""
        early = self._early
        return [*self._flying, *([early.flight] if isinstance(early, PredictedGossip) else [])]

    @property
    def _polled(self) -> list[Flight | EarlyRound]:
        """All that travels while the program computes."""
        means = self.means.flying if self.means else []
        return [*self._flying, *means, *filter(None, [self._early])]

    # Between two steps ------------------------------------------------------------------------

    def defer(self) -> None:
        """From now on rounds change a copy of the weights; ``commit`` copies it back."""
        if self.deferred is None:
            kept = [slot for slot in self.method.writes if slot != GRADIENTS]
            self._values.memory = Deferred(self._values.memory, self.ctx.layout, kept)

    def commit(self) -> None:
        """Copy back the changes of the rounds since ``defer``."""
        if (deferred := self.deferred) is not None:
            self._values.memory = deferred.under
            deferred.commit()

    @property
    def deferred(self) -> Deferred | None:
        """The copy of the weights that rounds change since ``defer``; None if there is none."""
        memory = self._values.memory
        return memory if isinstance(memory, Deferred) else None

    @property
    def weights_pending(self) -> bool:
        """Whether a round that is pending or under way changes more than gradients."""
        pending = range(self.number, self.scheduler.reductions)
        return (
            not self.scheduler.level
            or any({*flight.round.slots} - {GRADIENTS} for flight in self._flying)
            or any(self.method.when(number) == "step" for number in pending)
        )

    def drain(self) -> Steps:
        """Run every round that is pending, and merge those in flight."""
        if changes := self.edits is not None and (
            self.weights_pending or self.deferred is not None
        ):
            self._notice_edit()
        yield from self._drain()
        if changes:
            self._note_mixing()

    def _drain(self) -> Steps:
        self.commit()
        yield from self._carry_out(self.scheduler.due(awaited=True))
        yield from self.merge_all()

    def merge_all(self) -> Steps:
        """Complete all that is under way; all ranks must call."""
        if early := self._take_early():  # It is not due, so its backward has raised.
            yield from early.abandon()
            early.close()
        yield from self._bring_in(self._flying)
        if self.means:
            yield from self.means.wait()

    def discard(self) -> Steps:
        """Finish all rounds, since peers wait for them, and change no weights."""
        if self.pending:
            self.defer()
        yield from self.run_pending()
        self.replaced()
        yield from self.merge_all()

    def together(self, operation: Callable[[], Steps]) -> Steps:
        """Drain, then run an operation that all nodes have to complete."""

        def drained_first() -> Steps:
            yield from self.drain()
            if not self.scheduler.level:
                yield from self.membership.level()
            yield from operation()

        return self.membership.together(drained_first)

    def average(self, slot: str = WEIGHTS) -> Steps:
        """Replace a slot by its exact mean over nodes, the same bits on every rank."""
        yield from self.together(lambda: self._average(slot))

    def _average(self, slot: str) -> Steps:
        self._notice_edit()
        self._values.memory.load([slot])
        # The method knows how much each node counts in the mean of the weights.
        method = self.method if slot == WEIGHTS else Method()
        yield from self.mean_of(self.ctx, slot, method)
        self.state = method.levelled(self.state)
        self._values.memory.save([slot])
        self._note_mixing(or_back=True)
        self._pruning.levelled(self.ctx, self.method)

    def mean_of(self, ctx: RankContext, slot: str, method: Method) -> Steps:
        """Replace a slot of the context's memory by its mean over nodes; drain first."""
        plan = exact_mean(self.number, ctx.node, len(ctx.cluster.nodes), slot)
        plan = weighted(plan, ctx.cluster.shares, ctx.node)
        flight = Flight(ctx, method, self.state, plan, self.next_sequence())
        while not flight.poll():
            yield flight

    def resume(self, before: Engine) -> None:
        """Continue the count of a drained engine for the same ranks and wire.

        The method's state continues too, unless the number of segments has changed. Its arrays
        start again, since their size was that of the old model.
        """
        self.scheduler = self.scheduler.at(before.number)
        self.loss, self.sequence = before.loss, before.sequence
        if self.tuner:
            self.tuner.use(self, before.tuner.chosen if before.tuner else None)
        if before.state.segments == self.state.segments:
            self.state = before.state

    def post_again(self, posted: Posted) -> None:
        """Send again what the last round of a stopped job had sent; all ranks must call."""
        assert not self._flying, "drain first"
        plan = self.plan(self.number - 1)
        self._values.memory.load((*self.method.writes, *self.method.reads))
        sequence = self.next_sequence()
        flight = Flight(self.ctx, self.method, self.state, plan, sequence, late=True, again=posted)
        self._leave(flight)

    def close(self) -> None:
        """Stop moving bytes; call it after ``drain``."""
        self._progress.close()

    # One round -------------------------------------------------------------------------------

    def _run(self, order: Order) -> Steps:
        """Run a round that is due, within what the tuner and the membership do around it."""

        def round_() -> Steps:
            steps = self._round(Order("post", order.number))
            return self.tuner.timed(self, order.number, steps) if self.tuner else steps

        return self.membership.run(order, round_)

    def _round(self, order: Order) -> Steps:
        if self.means:
            self.scheduler = self.scheduler.done(order)
            yield from self.means.run(self.ctx, self.state, order.number, self.next_sequence)
            return
        early = self._take_early()
        if early is None and self.backward and self.method.needs.replicated:
            early = self._start_early(None)  # Other ranks may have started it during backward.
        if early is not None:
            self.scheduler = self.scheduler.done(order)
            self.state = early.flight.state
            complete = yield from early.finish()
            early.close()
            if complete:
                self._finish(early.flight)
            else:
                yield from self._post(early.flight.round, self._context(), None)
            return
        yield from self._plan_and_post(order)

    def _start_early(self, source: Source | None) -> EarlyRound | None:
        """Start the next round without a chunk; None if it cannot travel during backward."""
        ctx, method, number, context = self.ctx, self.method, self.number, self._context()
        state = method.observe(self.state, number, context)
        plan = self.plan(number, state)
        averages = method.needs.replicated and [s.rule for s in plan.stages] == ["mean", "copy"]
        gossips = gossips_early(method, plan)
        if not (averages or (gossips and source)):
            return None
        sequence = self.next_sequence()
        start = partial(
            Flight, method=method, state=state, round_=plan, sequence=sequence, context=context
        )
        if source and gossips:
            return PredictedGossip(start, ctx, source)
        self._staging = self._staging or Staging(ctx)
        return PipelinedMean(start, ctx, source, self._staging)

    def _take_early(self) -> EarlyRound | None:
        """The round that has started during backward, which the caller polls from now on."""
        early, self._early = self._early, None
        if early:
            self._progress.release(early)
        return early

    def _context(self) -> Context:
        return Context.of(self.method, self._values.rates, self.loss, self.timing)

    def _plan_and_post(self, order: Order) -> Steps:
        """Merge the flights under way, except those that may stay late, and post the next round.

        The next round follows cell by cell if it can: a merged cell is final, so it is sent while
        other cells are still awaited.
        """
        # What is under way lands: all that has arrived or is too old, or the only flight.
        ahead: Flight | None = None
        if self.scheduler.beside:
            arrived, must_merge = (yield from self._arrived()), self.scheduler.must_merge
            due = [f for f in self._flying if f in arrived or must_merge(f.round.number)]
            yield from self._bring_in(due)
        elif self._flying:
            ahead = self._land(self._flying[0])
            if ahead.own_note.size:  # the next plan may depend on notes
                yield from self._merge(ahead)
        # The method plans; a round that runs at once needs all older ones in the weights.
        context = self._context()
        self.state = self.method.observe(self.state, order.number, context)
        plan = self.plan(order.number)
        self.scheduler = self.scheduler.done(order)
        yield from self._post(plan, context, ahead)

    def _post(self, plan: Round, context: Context, ahead: Flight | None) -> Steps:
        """Send a round; ``ahead`` is a delayed flight that is being merged."""
        late = self.scheduler.flies_late(plan)
        if not late:
            yield from self._bring_in(self._flying)
            if ahead is not None:
                yield from self._merge(ahead)
                yield from self._await_siblings(ahead)
                ahead = None
        # The round is sent.
        written = self.method.writes if ahead is None else ()
        self._values.memory.load((*written, *self.method.reads))
        self._prune(plan)
        following = Flight(
            self.ctx,
            self.method,
            self.state,
            plan,
            self.next_sequence(),
            late=late,
            context=context,
            behind=ahead,
            lane=self._free_lane(),
        )
        # ATC waits for it. AWC waits for the one ahead, and leaves this one under way.
        if not late:
            while not following.poll():
                yield following
            self._finish(following)
            self._values.memory.save(plan.slots)
            return
        if ahead is not None:
            yield from self._merge(ahead, following)
        self._leave(following)
        if ahead is not None:
            yield from self._await_siblings(ahead)

    def plan(self, number: int, state: State | None = None) -> Round:
        """What this node sends and receives in a round; by default from the present state."""
        plan = self.method.plan(state or self.state, number, self.ctx.node)
        if not self.method.needs.replicated:  # Otherwise the adapter has scaled the gradient.
            plan = weighted(plan, self.ctx.cluster.shares, self.ctx.node)
        return damped(halved(plan) if self.ctx.fp16 else plan, damping(self.scheduler.beside))

    def _leave(self, flight: Flight) -> None:
        """Leave a flight under way during the next computation."""
        self._flying.append(flight)
        self._progress.take(flight)

    def _land(self, flight: Flight) -> Flight:
        """Stop background polling of a flight, and start to merge its cells."""
        self._progress.release(flight)
        self._flying.remove(flight)
        self._values.memory.load(self.method.writes)
        self._prune(flight.round)
        flight.land()
        if not flight.own_note.size:
            self._finish(flight)
        return flight

    def _bring_in(self, flights: Sequence[Flight]) -> Steps:
        """Merge these flights, the oldest first."""
        for flight in tuple(flights):
            yield from self._merge(self._land(flight))
            yield from self._await_siblings(flight)

    def _arrived(self) -> Generator[Subject, None, list[Flight]]:
        """The flights that have arrived on all ranks of the node."""
        found = [self._progress.arrived(flight) for flight in self._flying]
        if self.ctx.siblings and self._flying:
            vote = Vote(self.ctx, self.sequence + 1, found)
            while not vote.poll():
                self.poll()
                yield vote
            found = vote.unanimous
        return [flight for flight, yes in zip(self._flying, found, strict=True) if yes]

    def _free_lane(self) -> Lane:
        taken = {flight.lane for flight in self._flying}
        return next(lane for lane in self.ctx.lanes if lane not in taken)

    def _merge(self, flight: Flight, following: Flight | None = None) -> Steps:
        """Wait until this rank's share is merged; the next flight sends each cell that is final."""
        while not (flight.poll() or flight.merged):
            self.poll()
            if following is not None:
                following.follow()
                following.poll()
            yield flight
        if following is not None:
            following.follow()
        self._finish(flight)

    def _await_siblings(self, merged: Flight) -> Steps:
        """Wait until the ranks of the node have each other's shares."""
        while not merged.poll():
            self.poll()
            yield merged
        self._values.memory.save(merged.round.slots)

    def _finish(self, flight: Flight) -> None:
        """Pass the notes to the method, once."""
        if not (flight.finished or flight.ignored):
            flight.finished = True
            self.state = self.method.finish(self.state, flight.round, flight.own_note, flight.notes)

    def next_sequence(self) -> int:
        """The number of a new flight."""
        self.sequence += 1
        return self.sequence

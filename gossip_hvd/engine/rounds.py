"""Runs the rounds of one model on one rank: starts each, admits its chunks, and finishes it.

``RoundRunner.run`` does so for every timing and method, with and without fault tolerance. A round
may have been started during backward, and a delayed one is finished by a later call. A step waits
for its peers in ``_wait_until_applied`` and ``_wait_until_done``, and under fault tolerance at the
points that ``membership.py`` lists. It does not wait for a late receiver (``late_sends.py``).

Delayed rounds follow each other chunk by chunk. An applied chunk is final, so it is sent for the
next round at once, while other chunks are still awaited. So the link never pauses between two
rounds, and a late peer delays its own chunks only. The values are those of rounds that wait for
each other.

With ``staleness`` a node whose peer is late starts its next round in buffers of its own, and
applies each round when it has arrived or is too old. The ranks of a node vote on what has arrived,
since their weights would differ otherwise.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from typing import cast

import numpy as np

from gossip_hvd.allreduce.error_check import ErrorCheck
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.arithmetic.chunks import Buffers, SentSnapshot
from gossip_hvd.engine.flights.backward import Source, gossips_early, why_it_blocks
from gossip_hvd.engine.flights.flight import Flight
from gossip_hvd.engine.flights.flight_state import FlightState
from gossip_hvd.engine.flights.in_flight import InFlight
from gossip_hvd.engine.flights.spec import RoundSpec
from gossip_hvd.engine.gradient_mean import (
    GradientMean,
    Objection,
    complete_running_rms,
    is_all_reduce,
)
from gossip_hvd.engine.membership import FixedNodes
from gossip_hvd.engine.progress import CallerProgress, Progress, Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.scheduler import Action, Scheduler
from gossip_hvd.engine.update import Update
from gossip_hvd.engine.vote import unanimous_in_node
from gossip_hvd.errors import PlanError
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods.allreduce import AllReduce
from gossip_hvd.methods.contract import Context, Method, State
from gossip_hvd.methods.drift_correction import (
    SECOND_MOMENT_DTYPE,
    DriftCorrection,
    has_same_chunks,
)
from gossip_hvd.methods.host_allreduce import HostAllReduce
from gossip_hvd.methods.plan import (
    BACKWARD,
    BLOCKING,
    DELAYED,
    VARIANCE,
    Round,
    exact_mean,
    halved,
    of_method,
    plain_name,
    weighted,
    with_one_peer,
)

OTHER_RMS = (
    "the nodes differ in the running RMS by which the quantized all-reduce divides gradients, so "
    "they cannot read each other's messages. They have probably loaded different optimizer states: "
    "let every rank load its own, as save_checkpoint and restore do."
)


class RoundRunner:
    """Plans and runs rounds; see ``Engine`` for the arguments.

    Attributes:
        ctx: this rank's.
        state: the method's.
        scheduler: which rounds have run, and what follows from an event.
        sequence: the number of the last flight, equal on all ranks.
        flying: the flights that travel while the program computes, the oldest first.
        early: the flight that has started during backward, until it is due; else None.
        unpruned: whether this step has yet to clear the method's arrays where weights are zero.
        one_peer: whether all segments have the peers of the first one; see ``reconfigure``.
        replaces_host: whether the exact all-reduce takes the place of a ``HostAllReduce``.
        error_check: of quantized all-reduces; by default it measures none.
        needs_exact: whether this rank has all ranks repeat a quantized all-reduce exactly.
        last_plan: of the round that was sent last; None before the first.
        origin: see ``Context``.
        origin_in_flight: the origin that the last round has sent, until its notes have arrived.
    """

    def __init__(
        self,
        ctx: RankContext,
        method: Method,
        seed: int,
        timing: str,
        staleness: int,
        progress: Progress | None,
        membership: FixedNodes,
    ) -> None:
        self.method, self.staleness, self._seed, self._timing = method, staleness, seed, timing
        self.scheduler = Scheduler.of(method, timing, staleness)
        self.progress, self.membership = progress or CallerProgress(), membership
        self.flying: list[Flight] = []
        self.early: InFlight | None = None
        self.ctx, self.error_check = ctx, ErrorCheck()
        self.one_peer = self.replaces_host = self.needs_exact = False
        self._given_method, self._given_timing, self._bucket = method, timing, 0
        self.set_context(ctx)

    def set_context(self, ctx: RankContext) -> None:
        """Set this rank's context and reset the method's state; flights are dropped."""
        for flight in self._in_flight:
            self.progress.release(flight)
            flight.unpin_wire()
        self.ctx.late_sends.drop()
        self.error_check.forget()
        method = self.method
        ctx.values.allocate(method)
        ctx.buffers += [
            Buffers() for _ in range(self.scheduler.max_in_flight + 1 - len(ctx.buffers))
        ]
        self.ctx, self.flying, self.early, self.sequence, self.unpruned = ctx, [], None, 0, False
        self.origin = self.origin_in_flight = 0.0
        self.last_plan: Round | None = None
        self._second_moment: tuple[RankContext, Buffers] | None = None
        self._unreported: set[int] = set()  # the flights whose notes the method has yet to get
        self.state = method.start(len(ctx.cluster.nodes), len(ctx.layout.segments), self._seed)

    def reconfigure(
        self, all_reduce: Method | None, timing: str, wire_dtype: str | None, *, one_peer: bool
    ) -> None:
        """Go on as a job with these options would; all ranks must call, with nothing in flight.

        Without an ``all_reduce`` the given method runs.
        """
        delays = timing == DELAYED and plain_name(self._given_timing) != DELAYED
        self.retime(all_reduce or self._given_method, timing, wire_dtype)
        self.one_peer = one_peer
        self._bucket = self.ctx.bucket or self._bucket  # Only undelayed gossip has buckets.
        self.ctx = self.ctx.recut(bucket=0 if delays or all_reduce else self._bucket)

    def retime(self, method: Method, timing: str, wire_dtype: str | None) -> None:
        """Change method, timing and codec; all ranks must call, with nothing in flight."""
        if method != self.method:
            self.ctx.all_reducer.release()
            self.error_check.forget()
        self.method, self._timing = method, timing
        self.scheduler = self.scheduler.with_method(method).with_timing(timing)
        self.ctx = self.ctx.recut(wire_dtype=wire_dtype)

    @property
    def timing(self) -> str:
        """The timing, by the name that methods and stored states use."""
        return of_method(self._timing)

    @property
    def backward(self) -> bool:
        """Whether rounds start during backward; equal on all ranks."""
        return self._timing == BACKWARD and not why_it_blocks(self.method)

    @property
    def drift_correction(self) -> DriftCorrection:
        """The rules of that option which hold for the present method."""
        return self.ctx.drift_correction.of_method(self.method)

    @property
    def number(self) -> int:
        """Rounds started so far; the next one has this number."""
        return self.scheduler.next_round

    @property
    def alone(self) -> bool:
        """True with one node whose ranks have equal weights: nothing is exchanged."""
        return len(self.ctx.cluster.nodes) == 1 and self.scheduler.synchronized

    def plan(self, number: int, state: State | None = None) -> Round:
        """Return what this node sends and receives in a round, by default in the present state."""
        is_replaced = self.replaces_host and isinstance(self.method, HostAllReduce)
        method = AllReduce() if is_replaced else self.method
        plan = method.plan(state or self.state, number, self.ctx.node)
        if self.one_peer:
            plan = with_one_peer(plan, self.state.segments)
        plan = self.scheduler.adjust_plan(plan, self.ctx.cluster.shares, self.ctx.node)
        return halved(plan) if self.ctx.fp16 else plan

    # One round -------------------------------------------------------------------------------

    def run(self, context: Context) -> Steps:
        """Run the round that is due; a delayed one is left in flight."""
        number = self.number
        previous = yield from self._apply_older_flights()
        yield from self.membership.begin_round(number)
        if isinstance(self.method, HostAllReduce) and not self.replaces_host:
            self._count_round(context, None)  # A flight would load the gradients, and save them.
            self.sequence += 1
        else:
            yield from self._exchange(context, previous)
        if self.ctx.late_sends.blocks_flight_after(self.sequence):
            yield from self._finish_late_sends()
        yield from self.membership.end_round(number)

    def _exchange(self, context: Context, previous: Flight | None) -> Steps:
        """Send the round, and wait for it; if it is delayed, for ``previous`` instead."""
        # Start, unless backward has. All ranks of a mean must start it in the same way.
        if not self.early and self.backward and self.method.needs.replicated:
            self.start_early(context, None)
        early = self._take_early()
        plan = self._count_round(context, early.spec if early else None)
        timing = DELAYED if self.scheduler.is_delayed(plan) else BLOCKING
        if timing == BLOCKING:  # It needs all older rounds in the weights.
            yield from self._finish_flights(self.flying)
            yield from self._wait_until_done(previous) if previous else ()
            previous = None
        self.ctx.values.memory.load((*(() if previous else self.method.writes), *self.method.reads))
        self._clear_pruned_entries(plan)
        flight = early or self._start(plan, timing, context)
        self.ctx.values.keep_ahead(needed=bool(flight.spec.momentum))
        if previous:
            flight.spec.known_steps = previous.spec.learned_steps
        self.origin, self.origin_in_flight = 0.0, self.origin
        if not isinstance(flight, Flight):
            yield from self._all_reduce(cast(GradientMean, flight), context)
            return
        # Admit the chunks that are left; behind a delayed round, each when that has applied it.
        if previous:
            yield from self._wait_until_applied(previous, flight)
        flight.admit_remaining()
        # Finish it, or else the delayed round before it.
        if flight.spec.rules.ends_in_next_step:
            self._poll_in_background(flight)
            yield from self._wait_until_done(previous) if previous else ()
        else:
            yield from self._finish_flights([flight])

    def _all_reduce(self, mean: GradientMean, context: Context) -> Steps:
        """Finish an all-reduce; all ranks discard and repeat it as long as one of them objects."""
        plan, keeps_rms, has_shared_rms = mean.spec.plan, mean.is_normalized, False
        mean.admit_remaining()
        while mean.needs_vote and (objections := (yield from mean.objections(self.needs_exact))):
            yield from self._finish_without_applying(mean)
            if Objection.OTHER_RMS in objections:
                if has_shared_rms:
                    raise PlanError(OTHER_RMS)
                yield from complete_running_rms(self.ctx, self.sequence)
                has_shared_rms = True
            elif objections == {Objection.OUT_OF_RANGE}:  # Changed gradients may fit after all.
                plan = AllReduce().plan(self.state, plan.number, self.ctx.node)
            self.sequence -= 1  # It must stay equal to that of other shards, which may not repeat.
            mean = cast(GradientMean, self._start(plan, BLOCKING, context))
            mean.admit_remaining()
        mean.start_applying()
        yield from self._wait_until_done(mean)
        if not keeps_rms:
            self.ctx.rms.forget()

    def _count_round(self, context: Context, started: RoundSpec | None) -> Round:
        """Plan the next round, unless backward has ``started`` it, and count it as sent."""
        number = self.number
        self.state = started.state if started else self.method.observe(self.state, number, context)
        plan = self.last_plan = started.plan if started else self.plan(number)
        self.scheduler = self.scheduler.after(Action("post", number))
        return plan

    def _start(
        self,
        plan: Round,
        timing: str,
        context: Context | None = None,
        *,
        state: State | None = None,
        on: tuple[RankContext, Method] | None = None,
        source: Source | None = None,
    ) -> InFlight:
        """Start a flight without a chunk; ``on`` other values than the model's, if given."""
        (ctx, method), state = on or (self.ctx, self.method), state or self.state
        note = np.asarray(method.note(state, plan.number, context or Context()), np.float64)
        plan = _in_buckets(plan, ctx, method)
        self.sequence += 1
        if on is None:  # Other means are no rounds of the method.
            self._unreported.add(self.sequence)
        spec = RoundSpec(ctx, method, state, plan, self.sequence, timing, note)
        if is_all_reduce(method, plan, len(ctx.nodes)):
            return GradientMean(spec, self.error_check, source)
        taken = [flight.buffers for flight in self.flying]
        return Flight(spec, next(one for one in ctx.buffers if one not in taken), source)

    def _poll_in_background(self, flight: Flight) -> None:
        """Let a flight travel while the program computes."""
        self.flying.append(flight)
        self.progress.take(flight)

    def _take_over(self, flight: Flight) -> Flight:
        """Take a flight back from the background, and start to apply it unless it already does."""
        self.progress.release(flight)
        self.flying.remove(flight)
        if flight.spec.late:
            self.ctx.values.memory.load(self.method.writes)
            self._clear_pruned_entries(flight.spec.plan)
            flight.start_applying()
        return flight

    def _wait_until_applied(self, flight: Flight, following: Flight | None = None) -> Steps:
        """Wait until this rank's shard is applied; admit each chunk to ``following`` once it is."""
        if following:
            following.admit_chunks_applied_by(flight)
        while not flight.poll() and flight.state < FlightState.GATHERING:
            self.poll()
            self._detach_from_late_peers(flight)
            if following:
                following.admit_chunks_applied_by(flight)
                following.poll()
            yield flight
        if following:
            following.admit_chunks_applied_by(flight)
        self._report_notes(flight)

    def _wait_until_done(self, flight: InFlight) -> Steps:
        """Wait until a flight is applied, and the ranks of the node have each other's shards."""
        while not flight.poll():
            self.poll()
            if isinstance(flight, Flight):
                self._detach_from_late_peers(flight)
            yield flight
        self._report_notes(flight)
        spec = flight.spec
        if isinstance(flight, Flight):
            spec.ctx.rms.forget()
        if isinstance(flight, Flight) or not spec.ignored:
            spec.ctx.values.memory.save(spec.plan.slots)

    def _detach_from_late_peers(self, flight: Flight) -> None:
        """Leave the sends to late receivers to the background, unless older ones are there."""
        # A sharded model has no memory to spare, and a round that commits must be complete.
        if not self.progress.continuous or self.ctx.sharded or self.membership.keeps_state:
            return
        late_sends = self.ctx.late_sends
        if late_sends.poll() and (stage := flight.detach_from_late_peers()):
            late_sends.hold(stage, self.progress)

    def _finish_late_sends(self) -> Steps:
        for subject in self.ctx.late_sends.finish():
            self.poll()
            yield subject

    def _report_notes(self, flight: InFlight) -> None:
        """Pass the notes of a flight's peers to the method, unless it has had them."""
        spec = flight.spec
        if spec.sequence not in self._unreported:
            return
        self._unreported.remove(spec.sequence)
        self.origin_in_flight = 0.0
        # Nodes with a shared model must agree on the next plan.
        if self.method.needs.shared or not spec.ignored:
            self.state = self.method.finish(self.state, spec.plan, spec.note, flight.notes)

    def _clear_pruned_entries(self, plan: Round) -> None:
        """Clear the method's arrays where the loaded weights are zero, once in a step."""
        if self.unpruned and plan.stages and self.scheduler.current_step is not None:
            self.unpruned = False
            self.ctx.values.prune()

    # During backward ---------------------------------------------------------------------------

    def start_early(self, context: Context, source: Source | None) -> None:
        """Start the next round, if it can travel during backward."""
        method = self.method
        state = method.observe(self.state, self.number, context)
        plan = self.plan(self.number, state)
        is_mean = is_all_reduce(method, plan, len(self.ctx.nodes))
        if is_mean if method.needs.replicated else gossips_early(method, plan):
            self.early = self._start(plan, BACKWARD, context, state=state, source=source)
            self.progress.take(self.early)

    def admit_ready(self, fields: Iterable[int]) -> None:
        """Let the round from backward send these fields, whose gradients are final."""
        if self.early and self.early.ready:
            self.early.add_ready(fields)
            self.progress.wake()
            self.poll()

    def end_of_backward(self) -> None:
        """Read what is ready now, before the program may change it."""
        if self.early:
            self.early.await_gradients()  # Meanwhile the thread sends what is ready.
            self.progress.release(self.early)
            self.early.poll()
            self.progress.take(self.early)

    def _take_early(self) -> InFlight | None:
        """Return the round that has started during backward; the caller polls it from now on."""
        early, self.early = self.early, None
        if early:
            self.progress.release(early)
        return early

    def _finish_without_applying(self, flight: InFlight) -> Steps:
        """Complete a flight's messages, and change nothing."""
        flight.spec.ignored = flight.spec.keeps_own_values = True
        flight.admit_remaining()
        flight.start_applying()
        yield from self._wait_until_done(flight)

    # Flights that travel while the program computes --------------------------------------------

    @property
    def _in_flight(self) -> list[InFlight]:
        return [*self.flying, *filter(None, [self.early])]

    def poll(self) -> None:
        """Poll all flights once, unless a thread does it."""
        if isinstance(self.progress, CallerProgress):
            for flight in self._in_flight:
                self.progress.arrived(flight)
            self.ctx.late_sends.poll()

    @property
    def unapplied(self) -> list[InFlight]:
        """The flights in the background that will change the weights."""
        return [flight for flight in self._in_flight if flight.spec.late]

    def forget(self) -> None:
        """Ignore the results of all unapplied flights and of deferred rounds; for new weights."""
        self.ctx.values.undefer(commit=False)
        for flight in self.unapplied:
            flight.spec.ignored = True
        self.state = self.method.levelled(self.state)

    def arrived(self) -> Generator[Subject, None, list[Flight]]:
        """Return the flights in the background that have arrived on all ranks of the node."""
        found = [self.progress.arrived(flight) for flight in self.flying]
        if self.ctx.siblings and self.flying:
            found = yield from unanimous_in_node(self.ctx, self.sequence + 1, found, self.poll)
        return [flight for flight, yes in zip(self.flying, found, strict=True) if yes]

    def _apply_older_flights(self) -> Generator[Subject, None, Flight | None]:
        """Apply the flights that may not stay; return one that the next round can follow."""
        if self.membership.keeps_state:
            yield from self._finish_flights(self.flying)
        elif self.scheduler.max_in_flight:
            arrived, must_apply = (yield from self.arrived()), self.scheduler.must_apply
            due = [f for f in self.flying if f in arrived or must_apply(f.spec.plan.number)]
            yield from self._finish_flights(due)
        if self.scheduler.max_in_flight or not self.flying:
            return None
        if (spec := self.flying[0].spec).momentum:  # Only then would a filled copy be used.
            spec.renews = has_same_chunks(spec.plan, self.plan(self.number))
        previous = self._take_over(self.flying[0])
        if previous.spec.note.size:  # The next plan may depend on notes.
            yield from self._wait_until_applied(previous)
        self._report_notes(previous)
        return previous

    def _finish_flights(self, flights: Sequence[Flight]) -> Steps:
        """Wait for each of these flights and apply it, at the time that the membership allows."""
        for flight in tuple(flights):
            update = Update(flight, self.progress)
            steps = self._apply(flight)
            if self.method.needs.shared and flight.spec.plan.blocking:  # It sends all weights.
                steps = _with_progress(flight, steps)
            yield from self.membership.apply_update(update, steps)

    def _apply(self, flight: Flight) -> Steps:
        if flight in self.flying:
            self._take_over(flight)
        else:
            flight.start_applying()
        yield from self._wait_until_done(flight)

    def apply_all(self) -> Steps:
        """Complete all that is in flight; all ranks must call."""
        if early := self._take_early():  # It is not due, so its backward has raised.
            if early.spec.predicted:
                self.ctx.values.memory.load(self.method.writes)
            yield from self._finish_without_applying(early)
        yield from self._finish_flights(self.flying)
        yield from self._finish_late_sends()

    @property
    def sent_snapshot(self) -> SentSnapshot | None:
        """What the newest delayed round has sent; None if none is in flight."""
        spec = self.flying[-1].spec if self.flying else None
        return self.flying[-1].sent_snapshot if spec and spec.late and not spec.ignored else None

    def saved_ahead(self) -> Bytes | None:
        """Return a copy of the array of ``drift_correction``, if the round in flight uses it."""
        ahead = self.ctx.values.ahead if self.flying and self.flying[-1].spec.momentum else None
        return None if ahead is None else ahead.copy()

    def resend_snapshot(self, snapshot: SentSnapshot, ahead: Bytes | None = None) -> None:
        """Send again what the last round of a stopped job had sent; all ranks must call."""
        assert not self.flying, "drain first"
        self.ctx.values.memory.load((*self.method.writes, *self.method.reads))
        plan = _in_buckets(self.plan(self.number - 1), self.ctx, self.method)
        self.sequence += 1
        spec = RoundSpec(
            self.ctx, self.method, self.state, plan, self.sequence, DELAYED, snapshot.note
        )
        if ahead is None:  # That job had no ``drift_correction``.
            spec.momentum = 0.0
        elif spec.momentum:
            self.ctx.values.keep_ahead(needed=True)
            np.copyto(cast(Bytes, self.ctx.values.ahead), ahead)
        flight = Flight(spec, self.ctx.buffers[0])
        self._unreported.add(self.sequence)
        for stage in flight.stages[:1]:
            stage.resend(snapshot)
        flight.admit_remaining()
        self._poll_in_background(flight)

    # Means of other values than the model's ----------------------------------------------------

    def mean_of(self, ctx: RankContext, slot: str, method: Method) -> Steps:
        """Replace a slot of the context's memory by its mean over nodes; drain first."""
        plan = exact_mean(self.number, ctx.node, len(ctx.cluster.nodes), slot)
        plan = weighted(plan, ctx.cluster.shares, ctx.node)
        flight = self._start(plan, BLOCKING, on=(ctx, method))
        flight.admit_remaining()
        flight.start_applying()
        yield from _with_progress(flight, _until_done(flight))

    def share_second_moment(self, plan: Round) -> Steps:
        """Mix the optimizer's second moment, beside the round in flight; all ranks must call."""
        if self._second_moment is None:  # New memory would take longer than the arithmetic.
            ctx = self.ctx.recut(wire_dtype=SECOND_MOMENT_DTYPE, bucket=0)
            self._second_moment = ctx, Buffers()
        ctx, buffers = self._second_moment
        ctx.values.memory.load([VARIANCE])
        self.sequence += 1
        spec = RoundSpec(ctx, Method(), self.state, plan, self.sequence, BLOCKING, np.empty(0))
        flight = Flight(spec, buffers)
        flight.admit_remaining()
        flight.start_applying()
        while not flight.poll():
            self.poll()
            yield flight
        ctx.values.memory.save(plan.slots)
        if self.ctx.late_sends.blocks_flight_after(self.sequence):
            yield from self._finish_late_sends()


def _in_buckets(plan: Round, ctx: RankContext, method: Method) -> Round:
    """Let the round's buckets span segments, if these have the same peers on every node."""
    # The plans of two nodes mirror each other.
    if ctx.bucket and (len(ctx.nodes) == 2 or method.has_common_peers(plan.number)):
        return ctx.with_joined_segments(plan)
    return plan


def _until_done(flight: InFlight) -> Steps:
    while not flight.poll():
        yield flight


def _with_progress(flight: InFlight, steps: Steps) -> Steps:
    """Run the steps of an exact mean, and show how many bytes this rank's node has received."""
    ctx = flight.spec.ctx
    of_rank = sum(
        form.nbytes
        for stage in flight.spec.plan.stages
        for transfer in stage.receives
        for form in ctx.carried(stage, transfer.unit, transfer.slot)
    )
    ranks = len(ctx.nodes[ctx.node])  # They receive equal parts at the same time.
    before = ctx.record.bytes_received
    with ctx.showing_transfer("averaging the weights of all machines", ranks * of_rank) as show:
        for subject in steps:
            show(ranks * (ctx.record.bytes_received - before))
            yield subject

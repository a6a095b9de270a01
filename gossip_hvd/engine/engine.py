"""Runs the rounds of one model on one rank, in the order that its calendar says.

Every operation is a generator that yields the flight it waits for. A caller may block on it
(``progress.drive``), poll it from a hook, or, in a simulation, alternate with other ranks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable, Sequence

import numpy as np

from gossip_hvd.buffer.layout import Cell
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine import hooks
from gossip_hvd.engine.calendar import ROUNDS, Calendar, Order
from gossip_hvd.engine.deferred import Deferred
from gossip_hvd.engine.edits import Edits, PruningNotice, RestartNotice, sample_of
from gossip_hvd.engine.flight import Flight
from gossip_hvd.engine.lane import Lane
from gossip_hvd.engine.lowering import Posted
from gossip_hvd.engine.progress import CallerProgress, Progress, Steps
from gossip_hvd.engine.reports import reported
from gossip_hvd.engine.seat import Seat
from gossip_hvd.engine.vote import Vote
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS, Round, damped, exact_mean, halved
from gossip_hvd.methods.staleness import damping

log = logging.getLogger("gossip_hvd")


class Engine:
    """Runs one method's rounds for one model on one rank.

    Args:
        seat: this rank's place, wire and values.
        method: plans the rounds and mixes what arrives.
        seed: of every random choice; equal on all ranks.
        timing: ``"atc"``: exchange after the local step, x ← Σ W (x − γd); ``"awc"``: exchange
            during the next forward and backward, x ← Σ W x − γ d(x).
        staleness: under AWC, how many steps an exchange may be late before a step waits for it. If
            the method is ``linear``, the next round is sent meanwhile; otherwise it stays owed.
        progress: polls late flights; by default the caller does.

    Attributes:
        calendar: which rounds have run, which are owed, and what follows from an event.
        loss: of this node, equal on all its ranks; for methods with ``needs_loss``.
        edits: notices that the program has changed the weights; None if the method keeps nothing
            but differences between nodes.
    """

    seat: Seat
    state: State

    def __init__(
        self,
        seat: Seat,
        method: Method,
        *,
        seed: int = 0,
        timing: str = "atc",
        staleness: int = 0,
        progress: Progress | None = None,
    ) -> None:
        method.require_timing(timing)
        self.method, self.staleness, self._seed = method, staleness, seed
        self.calendar = Calendar.of(method, timing, staleness)
        self.loss: float | None = None
        self._progress: Progress = progress or CallerProgress()
        self._flying: list[Flight] = []
        self._pruning, self._restarts = PruningNotice(), RestartNotice()
        self._sit(seat)

    def _sit(self, seat: Seat) -> None:
        """Take a place among nodes, where the method starts."""
        self.seat, self._values = seat, seat.values
        nodes, segments = len(seat.cluster.nodes), len(seat.layout.segments)
        self.state = self.method.start(nodes, segments, self._seed)
        for names, size, arrays in (
            (self.method.arrays, seat.share.nbytes, self._values.arrays),
            (self.method.replicas, seat.layout.nbytes, self._values.replicas),
        ):
            for name in names:
                arrays.setdefault(name, np.zeros(size, np.uint8))
        seat.lanes += [Lane() for _ in range(self.calendar.beside + 1 - len(seat.lanes))]
        self._flying.clear()
        self._sequence = 0
        self.edits = Edits(seat.layout) if self.method.anchored else None
        self._unpruned = False
        self._overwritten: list[tuple[Cell, Array]] | None = None

    @property
    def timing(self) -> str:
        """As it is now; see the argument."""
        return self.calendar.timing

    @property
    def number(self) -> int:
        """Rounds posted so far; the next one has this number."""
        return self.calendar.posted

    @property
    def owed(self) -> int:
        """Completed gradient reductions whose round has not been posted."""
        return self.calendar.owed

    @property
    def alone(self) -> bool:
        """True with one node: nothing is ever exchanged."""
        return len(self.seat.cluster.nodes) == 1

    @property
    def in_flight(self) -> bool:
        """True while an exchange is under way behind the computation."""
        return bool(self._flying)

    @property
    def posted(self) -> Posted | None:
        """What the newest exchange under way has sent; None if there is none."""
        newest = self._flying[-1] if self._flying else None
        return None if newest is None or newest.ignored else newest.posted

    def learn(self, rates: float | Sequence[float]) -> None:
        """Report the learning rate of the next step: one for all fields, or one for each."""
        self._values.learn(rates)

    # The life of a step: what follows from each event is in ``Calendar.orders`` ----------------

    def reduced(self) -> Steps | None:
        """The node has averaged its gradients: one more round is owed.

        Returns:
            The operation that runs it, if the local step needs its result; otherwise None.
        """
        self._notice_edit()
        self._pruning.reduced(self.seat)
        orders = list(self.calendar.orders("reduced"))
        while orders and orders[0].action not in ROUNDS:
            self._do(orders.pop(0))
        return self._carry_out(orders) if orders else None

    def before_step(self) -> None:
        """The optimizer is about to step."""
        self._unpruned = bool(self.method.arrays)
        for order in self.calendar.orders("before_step"):
            self._do(order)

    def after_step(self) -> Steps:
        """The optimizer has stepped, or leaves the step out: run the rounds that are due."""
        orders = list(self.calendar.orders("after_step"))
        if orders and orders[0].action == "after_step":  # The method's hook completes the step.
            self._do(orders.pop(0))
        # Rounds on a copy change nothing: the next reduction looks for an edit.
        watched = self.edits if self.deferred is None else None
        if watched and (now := self._sample()) is not None:
            watched.stepped(now)
        yield from self._carry_out(orders)
        if watched and WEIGHTS in self.method.writes:
            self._note_mixing()

    def step_failed(self) -> bool:
        """The local step has raised; returns whether the method had changed the weights for it."""
        stepping, self.calendar = self.calendar.stepping, self.calendar.between_steps()
        return stepping is not None and bool({*self.method.hooks} - {"begin"}) and not self.alone

    def run_owed(self) -> Steps:
        """Run every round that is owed, even if staleness allows to wait: peers may need it."""
        if changes := bool(self.owed) and self.deferred is None:
            self._notice_edit()
        yield from self._carry_out(self.calendar.due(awaited=True))
        if changes:
            self._note_mixing()

    def replaced(self) -> None:
        """The program has replaced the weights: forget what belongs to the old ones."""
        for order in self.calendar.orders("replaced"):
            self._do(order)

    # Weights that change from outside; the rule is in ``methods/contract.py`` --------------------

    @property
    def edited(self) -> bool:
        """Whether the method's state may belong to other weights than this rank has now."""
        if self.edits is None or not self.calendar.begun:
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
        for flight in self._flying:
            flight.apart = flight.ignored
        yield from self._drain()
        if whole and not edited and self.calendar.begun:
            cells = list(self.seat.share_cells()) if self.method.arrays else []
            self._values.memory.load([WEIGHTS] if cells else [])
            self._overwritten = [(cell, self._values.of(WEIGHTS, cell).copy()) for cell in cells]

    def after_broadcast(self) -> None:
        """This rank has the weights that were sent."""
        cells, self._overwritten = self._overwritten, None
        if cells:
            self._values.memory.load([WEIGHTS])
            hooks.copied(self._values, cells, self.method, self.state, self.number)
        self._note_mixing()
        self._pruning.levelled(self.seat, self.method)

    def _leave_out(self) -> None:
        """Merge nothing of the exchanges under way, nor what has been merged into a copy."""
        if self.deferred is not None:
            self._values.memory = self.deferred.under
        for flight in self._flying:
            flight.ignored = True
        self.state = self.method.levelled(self.state)

    def _sample(self) -> Array | None:
        """Of the program's weights, as one row; None if no edits are looked for now."""
        if self.edits is None or self.alone:
            return None
        if (found := sample_of(self._values.memory, self.seat.layout, self.edits.places)) is None:
            self.edits.restore({})
            return None
        return found[None]

    def _notice_edit(self) -> None:
        if self.edits and (now := self._sample()) is not None and self.edits.notice(now)[0]:
            log.info(
                "gossip_hvd: rank %d: the program has changed the weights before round %d, so "
                "method %r starts again from them.",
                *(self.seat.rank, self.calendar.reductions, self.method.name),
            )
            self._restarts.restarted(self.seat, self.method, self.calendar.reductions)
            self.replaced()

    def _note_mixing(self, *, or_back: bool = False) -> None:
        if self.edits and (now := self._sample()) is not None:
            self.edits.mixed(now, or_back=or_back)

    def _prune(self, plan: Round) -> None:
        """Before the first exchange or merge of a step; the weights are loaded."""
        if self._unpruned and plan.stages and self.calendar.stepping is not None:
            self._unpruned = False
            hooks.prune(self.seat)

    # Orders ------------------------------------------------------------------------------------

    def _carry_out(self, orders: Iterable[Order]) -> Steps:
        late = False
        for order in orders:
            if order.patient and self._flying:
                late = late or not (yield from self._arrived())
            if order.action not in ROUNDS:
                self._do(order)
            elif not (late and order.patient):
                yield from self._run(order)

    def _do(self, order: Order) -> None:
        """Carry out an order that concerns this rank only."""
        self.calendar = self.calendar.done(order)
        if order.action == "begin":
            hooks.begin(self.seat, self.method, self.state, order.number)
            if self.edits and (now := self._sample()) is not None:
                self.edits.begins(now)
        elif order.action == "forget":
            self._leave_out()
        elif order.action in self.method.hooks and not self.alone:
            reported(self.method, self._values.rates, self.loss, self.timing)  # Raises if missing.
            hooks.call(order.action, self.seat, self.method, self.state, order.number)

    def poll(self) -> None:
        """Poll the exchanges in flight once, unless a thread does it."""
        if isinstance(self._progress, CallerProgress):
            for flight in self._flying:
                self._progress.arrived(flight)

    # Between two steps ------------------------------------------------------------------------

    def defer(self) -> None:
        """From now on rounds change a copy of the weights; ``commit`` copies it back."""
        if self.deferred is None:
            kept = [slot for slot in self.method.writes if slot != GRADIENTS]
            self._values.memory = Deferred(self._values.memory, self.seat.layout, kept)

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
    def owes_weights(self) -> bool:
        """Whether a round that is owed or under way changes more than gradients."""
        owed = range(self.number, self.calendar.reductions)
        return any({*f.round.slots} - {GRADIENTS} for f in self._flying) or any(
            self.method.when(number) == "step" for number in owed
        )

    def drain(self) -> Steps:
        """Run every round that is owed, and merge those in flight."""
        if changes := self.edits is not None and (self.owes_weights or self.deferred is not None):
            self._notice_edit()
        yield from self._drain()
        if changes:
            self._note_mixing()

    def _drain(self) -> Steps:
        self.commit()
        yield from self._carry_out(self.calendar.due(awaited=True))
        yield from self._bring_in(self._flying)

    def discard(self) -> Steps:
        """Finish all rounds, since peers wait for them, and change no weights."""
        if self.owed:
            self.defer()
        yield from self.run_owed()
        self.replaced()
        yield from self._bring_in(self._flying)

    def together(self, operation: Callable[[], Steps]) -> Steps:
        """Drain, then run an operation that all nodes have to complete."""
        yield from self.drain()
        yield from operation()

    def average(self, slot: str = WEIGHTS) -> Steps:
        """Replace a slot by its exact mean over nodes, the same bits on every rank."""
        yield from self.together(lambda: self._average(slot))

    def _average(self, slot: str) -> Steps:
        self._notice_edit()
        self._values.memory.load([slot])
        # The method knows how much each node counts in the mean of the weights.
        method = self.method if slot == WEIGHTS else Method()
        yield from self.mean_of(self.seat, slot, method)
        self.state = method.levelled(self.state)
        self._values.memory.save([slot])
        self._note_mixing(or_back=True)
        self._pruning.levelled(self.seat, self.method)

    def mean_of(self, seat: Seat, slot: str, method: Method) -> Steps:
        """Replace a slot of the seat's memory by its mean over nodes; drain first."""
        plan = exact_mean(self.number, seat.node, len(seat.cluster.nodes), slot)
        flight = Flight(seat, method, self.state, plan, self._next_sequence())
        while not flight.poll():
            yield flight

    def resume(self, before: Engine) -> None:
        """Continue the count of a drained engine for the same ranks and wire.

        The method's state continues too, unless the number of segments has changed. Its arrays
        start again, since their size was that of the old model.
        """
        self.calendar = self.calendar.at(before.number)
        self.loss, self._sequence = before.loss, before._sequence
        if before.state.segments == self.state.segments:
            self.state = before.state

    def post_again(self, posted: Posted) -> None:
        """Send again what the last round of a stopped job had sent; all ranks must call."""
        assert not self._flying, "drain first"
        plan = self._plan(self.number - 1)
        self._values.memory.load((*self.method.writes, *self.method.reads))
        sequence = self._next_sequence()
        flight = Flight(self.seat, self.method, self.state, plan, sequence, late=True, again=posted)
        self._leave(flight)

    def close(self) -> None:
        """Stop moving bytes; call it after ``drain``."""
        self._progress.close()

    # One round -------------------------------------------------------------------------------

    def _run(self, order: Order) -> Steps:
        """Merge the flights under way, except those that may stay late, and post the next round.

        The next round follows cell by cell if it can: a merged cell is final, so it is sent while
        other cells are still awaited.
        """
        # What is under way lands: all that has arrived or is too old, or the only flight.
        ahead: Flight | None = None
        if self.calendar.beside:
            arrived, must_merge = (yield from self._arrived()), self.calendar.must_merge
            due = [f for f in self._flying if f in arrived or must_merge(f.round.number)]
            yield from self._bring_in(due)
        elif self._flying:
            ahead = self._land(self._flying[0])
            if ahead.own_note.size:  # the next plan may depend on notes
                yield from self._merge(ahead)
        # The method plans; a round that runs at once needs all older ones in the weights.
        context = reported(self.method, self._values.rates, self.loss, self.timing)
        self.state = self.method.observe(self.state, order.number, context)
        plan = self._plan(order.number)
        self.calendar = self.calendar.done(order)
        late = self.calendar.flies_late(plan)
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
            self.seat,
            self.method,
            self.state,
            plan,
            self._next_sequence(),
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

    def _plan(self, number: int) -> Round:
        plan = self.method.plan(self.state, number, self.seat.node)
        return damped(halved(plan) if self.seat.fp16 else plan, damping(self.calendar.beside))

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
        if self.seat.siblings and self._flying:
            vote = Vote(self.seat, self._sequence + 1, found)
            while not vote.poll():
                self.poll()
                yield vote
            found = vote.unanimous
        return [flight for flight, yes in zip(self._flying, found, strict=True) if yes]

    def _free_lane(self) -> Lane:
        taken = {flight.lane for flight in self._flying}
        return next(lane for lane in self.seat.lanes if lane not in taken)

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

    def _next_sequence(self) -> int:
        self._sequence += 1
        return self._sequence

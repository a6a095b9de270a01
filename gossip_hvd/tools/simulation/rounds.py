"""Runs the rounds of all nodes at once, in the order that their scheduler says."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, cached_property, partial
from itertools import compress
from typing import TypeVar

import numpy as np

from gossip_hvd.allreduce.running_rms import RunningRms
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.turns import turn_grid
from gossip_hvd.engine.arithmetic.chunks import narrow_slots
from gossip_hvd.engine.flights.backward import (
    gossips_early,
    why_it_blocks,
)
from gossip_hvd.engine.scheduler import Action, Event, Scheduler
from gossip_hvd.engine.weights.edits import Edits, clears_pruned, places_in
from gossip_hvd.engine.weights.lead import Lead
from gossip_hvd.engine.weights.loads import LoadDetector, depends_on_earlier_weights
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Context, Method, State, StepFactors
from gossip_hvd.methods.drift_correction import (
    AHEAD,
    SECOND_MOMENT_DTYPE,
    DriftCorrection,
    require_no_staleness,
)
from gossip_hvd.methods.plan import (
    BACKWARD,
    LONGEST,
    VARIANCE,
    WEIGHTS,
    Round,
    exact_mean,
    of_method,
    weighted,
)
from gossip_hvd.tools.simulation.clock import Clock
from gossip_hvd.tools.simulation.exchange import Turn
from gossip_hvd.tools.simulation.flight import VectorFlight
from gossip_hvd.tools.simulation.mean import Mean, PartGrids, is_mean
from gossip_hvd.tools.simulation.prediction import Predictor
from gossip_hvd.tools.simulation.sparse_sum import SparseSum
from gossip_hvd.tools.simulation.table import Table
from gossip_hvd.tools.simulation.together import Together
from gossip_hvd.tools.simulation.wire import Rounding
from gossip_hvd.topology.nodes import Cluster

T = TypeVar("T")
Flying = VectorFlight | SparseSum


class VectorRounds:
    """The rounds of one method on all nodes, which take their steps together.

    Args:
        table: the nodes' values.
        method: plans the rounds and mixes what arrives.
        cluster: the nodes.
        seed: of every random choice.
        timing: ``"backward"``, ``"blocking"`` (``"atc"``) or ``"delayed"`` (``"awc"``).
        staleness: how many steps late every exchange is merged.
        wire_dtype: to which dtype values are rounded on the wire.
        clock: is told when rounds are posted and merged; None for no modelled time.
        drift_correction: the rules of that option; None if it is off.

    Attributes:
        backward: whether rounds start during backward.
        drift_correction: the rules of that option which hold for the method.
        predictor: has the predictions for the next round; None if the weights are sent.
        scheduler: which rounds have run, and what follows from an event.
        states: the method's state on each node; equal states are the same object.
        losses: of each node, for methods that need them.
        samples: of each node in a step, for methods that weigh by them; None if they are equal.
        sent: bytes that each node has sent so far, shape (nodes,).
    """

    def __init__(
        self,
        table: Table,
        method: Method,
        cluster: Cluster,
        *,
        seed: int,
        timing: str,
        staleness: int,
        wire_dtype: str | None,
        clock: Clock | None = None,
        drift_correction: DriftCorrection | None = None,
    ) -> None:
        self.backward = timing == BACKWARD and not why_it_blocks(method)
        self.predictor: Predictor | None = None
        timing = of_method(timing)
        method.require_timing(timing)
        if not 0 <= staleness <= (LONGEST if timing == "awc" else 0):
            raise ConfigError(f"staleness={staleness}: 0, or with timing='awc' up to {LONGEST}.")
        layout, nodes = table.layout, len(cluster.nodes)
        self.table, self.method, self.clock = table, method, clock
        self.states = [method.start(nodes, len(layout.segments), seed)] * nodes
        self.sent = np.zeros(nodes, np.int64)
        self.losses: Sequence[float] | None = None
        self.samples: Sequence[float] | None = None
        self.scheduler, self._timing = Scheduler.of(method, timing, staleness), timing
        self._flying: list[Flying] = []
        ranges = [layout.ranges(n, striped=bool(cluster.machines)) for n in set(cluster.node_sizes)]
        self._segments = layout.segment_grid(ranges)
        self._parts = PartGrids(layout, nodes, ranges)
        self._rms = RunningRms(layout, ())
        self._rounding = Rounding(wire_dtype, layout, self._segments.chunks, nodes, seed)
        self._wire_dtype = wire_dtype
        self.drift_correction = (drift_correction or DriftCorrection()).of_method(method)
        self._momentum = self.drift_correction.momentum if self.scheduler.delayed else 0.0
        if self._momentum:
            table.add_array(AHEAD)
        chunks = self._segments.chunks
        self._second_moment_rounding = Rounding(SECOND_MOMENT_DTYPE, layout, chunks, nodes, seed)
        self.shares = cluster.shares
        self._together, self._ranks = Together(method), np.array(cluster.node_sizes)
        self._edits = Edits.of(method, layout, nodes) if nodes > 1 else None
        how = {"delayed": self.scheduler.delayed, "quantized": bool(narrow_slots(wire_dtype))}
        watches = nodes > 1 and depends_on_earlier_weights(method, **how)
        self._loads = [LoadDetector(eager=how["quantized"]) for _ in range(nodes if watches else 0)]
        self._loaded_in_backward = np.zeros(nodes, bool)
        self._starts = np.array(layout.offsets) // table.dtype.itemsize
        self._restarts, self._unpruned = np.zeros(nodes, bool), np.zeros(nodes, bool)
        self._ignored: dict[Flying, Array] = {}
        self._turns = cache(partial(turn_grid, layout, nodes=nodes, ranges=ranges))
        self._origins = np.zeros(nodes)
        name = method.needs.lead
        self._leads = [Lead(table.node(node), name) for node in range(nodes if name else 0)]
        if method.tunes(self.states[0]):
            raise ConfigError(f"{method}: 'auto' needs a real link; give a simulation a number.")

    def follow(self, event: Event) -> None:
        """Carry out what follows from an event; see ``Scheduler.actions``."""
        actions = list(self.scheduler.actions(event))
        if event == "reduced":
            self._notice_edit()
            if self._restarts.any():
                self._begin(self.scheduler.reductions, self._restarts)
        elif event == "before_step":
            self._before_step(actions[0].number)
        elif event == "replaced":
            self._replace(np.ones_like(self._restarts))
            return
        elif self._edits:
            if actions and actions[0].kind == "after_step":
                self._carry_out([actions.pop(0)])
            self._after_update(self._edits)
        self._carry_out(actions)
        if event == "after_step" and WEIGHTS in self.method.writes:
            self._note_mixing()

    def _before_step(self, number: int) -> None:
        self._unpruned[...] = clears_pruned(self.method)
        for lead, factors in self._step_factors(number):
            lead.remove(factors)

    def _after_update(self, edits: Edits) -> None:
        for lead, factors in self._step_factors(self.scheduler.current_step or 0):
            lead.add(factors)
        edits.stepped(self._sample(), measures=not any(one.shows_merge for one in self._leads))
        for lead in self._leads:
            lead.shows_merge &= self.scheduler.current_step is None

    def _step_factors(self, number: int) -> list[tuple[Lead, StepFactors]]:
        """The lead of each node that uses one, and the factors of this round's step."""
        leads = self._leads if len(self.states) > 1 and self.scheduler.begun else []
        found = (self.method.step_factors(state, number) for state in self.states)
        return [(lead, factors) for lead, factors in zip(leads, found, strict=False) if factors]

    def _clear_leads(self, nodes: Array) -> None:
        for lead in compress(self._leads, nodes):
            lead.clear()

    def _carry_out(self, actions: Iterable[Action]) -> None:
        for action in actions:
            if action.may_wait and self._flying:
                continue
            if action.kind == "post":
                self._post(action)
                continue
            self.scheduler = self.scheduler.after(action)
            if action.kind == "begin":
                self._begin(action.number, np.ones_like(self._restarts))
            elif action.kind in self.method.hooks:
                self._hook(action)

    def drain(self) -> None:
        """Run every round that is pending, and merge those in flight."""
        mixes = any(plan.stages for flight in self._flying for plan in flight.plans)
        if changes := mixes or bool(self.scheduler.pending):
            self._notice_edit()
        self._drain()
        if changes:
            self._note_mixing()

    def _drain(self) -> None:
        self._carry_out(self.scheduler.due_rounds(awaited=True))
        self._bring_in(self._flying)

    def average(self, slot: str) -> None:
        """Replace a slot by its exact mean over nodes."""
        edits = self._edits if self._leads else None
        edited = bool(edits and edits.changed_suddenly(self._sample()).any())
        self.drain()
        self._notice_edit()
        # The method knows how much each node counts in the mean of the weights.
        method = self.method if slot == WEIGHTS else Method()
        plan = weighted(
            exact_mean(self.scheduler.next_round, 0, len(self.states), slot), self.shares, 0
        )
        begun = self.scheduler.begun and not (self._restarts.any() or self._origins.any())
        if method.needs.shared and begun and self._plan(0).sparse:
            for lead, _ in self._step_factors(self.scheduler.next_round):
                lead.begin_merge()
            self._take_shared(plan, edited=edited)
            for lead in self._leads:
                lead.end_merge()
        elif plan.stages:
            self._clear_leads(np.full(len(self.states), slot == WEIGHTS))
            compares = method.needs.quantized and method.needs.replicated  # as the engine's merge
            if not (compares and (self.table[slot] == self.table[slot][0]).all()):
                self._mean(method, plan, self._contexts())
        self.states = shared(map(method.levelled, self.states))
        self._note_mixing(or_back=True)

    def _take_shared(self, mean: Round, *, edited: bool) -> None:
        """Merge as ``engine/weights/merge.py`` says."""
        weights, compares = self.table[WEIGHTS], any(one.shows_merge for one in self._leads)
        if (edited or compares) and (weights == weights[0]).all():
            return
        if edited:
            self._mean(Method(), mean, self._contexts())
        else:
            weights[...] = self.table[self.method.needs.shared]

    # Weights that change from outside, as in ``Engine`` ----------------------------------------

    def broadcast(self, root: int) -> None:
        """Give all nodes the weights of one."""
        everybody, table = np.ones_like(self._restarts), self.table
        if self._edits is None or self._restarts[root] or not self.scheduler.begun:
            edited = True
        else:
            apart = len(set(self._edits.origins)) > 1
            edited = apart or bool(self._edits.found(self._sample(), surely=False)[root])
        (self._replace if edited else self._leave_out)(everybody)
        self._drain()
        old = table[WEIGHTS].copy()
        table[WEIGHTS][...] = old[root]
        self._clear_leads(everybody)
        for node in np.flatnonzero(~self._restarts).tolist() if self.method.arrays else ():
            cells, state = [(table.everything, old[node])], self.states[node]
            table.node(node).overwritten(cells, self.method, state, self.scheduler.next_round)
        self._note_mixing()

    def _replace(self, nodes: Array) -> None:
        """These nodes start again from their weights."""
        self._leave_out(nodes)
        self._restarts |= nodes
        for detector in compress(self._loads, nodes):
            detector.note_replaced()
        if self.predictor and gossips_early(self.method, self._plan(0)):
            self._loaded_in_backward |= nodes
        else:
            self._forget_distances(nodes)
        if self.scheduler.pending:
            self._begin(self.scheduler.next_round, nodes)

    def _leave_out(self, nodes: Array) -> None:
        for flight in self._flying:
            self._ignored[flight] = self._ignored.get(flight, False) | nodes
        pairs = zip(self.states, nodes, strict=True)
        self.states = shared(self.method.levelled(s) if chosen else s for s, chosen in pairs)

    def _forget_distances(self, nodes: Array) -> None:
        for distances in self._rounding.distances(np.flatnonzero(nodes)):
            distances[...] = np.inf

    @contextmanager
    def _unchanged(self, nodes: Array) -> Iterator[None]:
        """Give these nodes back what they have now, since they leave an exchange out."""
        out = np.flatnonzero(nodes)
        every = (*self.table.slots.values(), *self.table.arrays.values())
        kept, states = [(array, array[out]) for array in every], self.states
        known = [(array, array.copy()) for array in self._rounding.distances(out)]
        yield
        for array, rows in kept:
            array[out] = rows
        for array, distances in known:
            array[...] = distances
        for node in () if self.method.needs.shared else out:
            self.states[node] = states[node]

    @cached_property
    def _sampled_columns(self) -> Array:
        fields = zip(self._starts, self.table.layout.fields, strict=True)
        return np.concatenate([start + places_in(field.size) for start, field in fields])

    def _sample(self) -> Array:
        with np.errstate(over="ignore"):
            return self.table[WEIGHTS].take(self._sampled_columns, axis=1).astype(np.float32)

    def _notice_loads(self) -> None:
        found = [one.check(now) for one, now in zip(self._loads, self._sample(), strict=True)]
        if "load" in found:
            self._replace(np.array([one == "load" for one in found]))
        if "pruning" in found and self._flying:
            self._leave_out(np.array([one == "pruning" for one in found]))

    def _notice_edit(self) -> None:
        if self._loads:
            self._notice_loads()
        if self._edits:
            undone = self._edits.undid_average(now := self._sample())
            for lead in compress(self._leads, undone):
                lead.merge_undone()
            if (found := self._edits.notice(now)).any():
                self._replace(found)

    def _note_mixing(self, *, or_back: bool = False) -> None:
        for detector, now in zip(self._loads, self._sample() if self._loads else (), strict=True):
            detector.note_weights(now, or_back=or_back)
        if self._edits:
            self._edits.mixed(self._sample(), or_back=or_back)

    def _prune(self, plans: Sequence[Round]) -> None:
        """Clear the method's arrays where a weight is zero; see ``Values.prune``."""
        if self.scheduler.current_step is None or not self._unpruned.any():
            return
        nodes = self._unpruned & [bool(plan.stages) for plan in plans]
        self._unpruned &= ~nodes
        for start, field in zip(self._starts, self.table.layout.fields, strict=True):
            columns = slice(start, start + field.size)
            if nodes.any() and (zero := self.table[WEIGHTS][:, columns] == 0).any():
                for array in self.table.arrays.values():
                    array[:, columns][zero & nodes[:, None]] = 0

    # One round -------------------------------------------------------------------------------

    def _post(self, action: Action) -> None:
        """Merge the rounds that may not be later, and send the next one."""
        method, number = self.method, action.number
        if self._momentum and not self._flying:
            self.table[AHEAD][...] = 0
        self._bring_in([f for f in self._flying if self.scheduler.must_apply(f.turn.number)])
        contexts = self._contexts()
        if self._origins.any():
            contexts = [replace(c, origin=o) for c, o in zip(contexts, self._origins, strict=True)]
            self._origins[...] = 0
        self.states = shared(once(lambda s, c: method.observe(s, number, c), self.states, contexts))
        first = self._plan(0)
        late = self.scheduler.is_delayed(first)
        if not late:
            self._bring_in(self._flying)
        if first.sparse:
            grid = self._turns(first.stages[0].turns)
            summed = SparseSum(self._new_turn(method, contexts), first, grid)
            self._sent(summed, late=late)
            self._flying.append(summed)
            self._bring_in([] if late else [summed])
        elif is_mean(first, len(self.states)):
            self._prune([first])
            early = self.backward and method.needs.replicated
            self._finish(self._mean(method, first, contexts, early=early))
        else:
            plans = [first, *map(self._plan, range(1, len(self.states)))]
            self._prune(plans)
            turn, predicted = self._with_predictions(self._new_turn(method, contexts), plans)
            turn = replace(turn, momentum=self._momentum if late else 0.0)
            loaded, self._loaded_in_backward = self._loaded_in_backward, np.zeros(len(plans), bool)
            with self._unchanged(loaded):  # They had begun the round when they noticed the load.
                flight = VectorFlight(turn, plans, self._segments, late=late)
            self._forget_distances(loaded)
            if self._momentum:
                self.table[AHEAD][...] = 0
            self._sent(flight, late=late, early=predicted)
            self._flying.append(flight) if late else self._finish(flight)
            self._share_second_moment(plans, contexts)
        self.scheduler = self.scheduler.after(action)

    def _share_second_moment(self, done: Sequence[Round], contexts: Sequence[Context]) -> None:
        """Run the exchange that ``drift_correction`` adds to some rounds; the clock ignores it."""
        due = (self.drift_correction.second_moment_round(one, self._wire_dtype) for one in done)
        if plans := [*filter(None, due)]:
            turn = self._new_turn(Method(), contexts)
            turn = replace(turn, rounding=self._second_moment_rounding)
            self.sent += VectorFlight(turn, plans, self._segments).sent

    def _with_predictions(self, turn: Turn, plans: Sequence[Round]) -> tuple[Turn, Array | bool]:
        """The round with ŷ, and which nodes send all of it during backward."""
        predictor, self.predictor = self.predictor, None
        if predictor is None:
            return turn, False
        early = np.array([gossips_early(self.method, plan) for plan in plans])
        predictor.learn(early)
        if predictor.weights is not None and early.any():
            for cell in self._segments.chunks:  # What is not predicted is sent after the step.
                fields = [i for i, _, _ in self.table.layout.pieces(cell.start, cell.stop)]
                accepted = predictor.accepted[:, fields].all(axis=1)
                exact = ~(early & accepted), self.table.columns(cell)
                predictor.weights[exact] = self.table[WEIGHTS][exact]
            turn = replace(turn, predicted=predictor.weights)
        return turn, early & predictor.accepted.all(axis=1)

    def _plan(self, node: int) -> Round:
        plan = self.method.plan(self.states[node], self.scheduler.next_round, node)
        return self.scheduler.adjust_plan(plan, self.shares, node)

    def _mean(
        self, method: Method, plan: Round, contexts: Sequence[Context], *, early: bool = False
    ) -> Mean:
        mean = Mean(self._new_turn(method, contexts), plan, self._parts, self._rms)
        self._sent(mean, early=early)
        return mean

    def _sent(
        self, posted: Flying | Mean, *, late: bool = False, early: Array | bool = False
    ) -> None:
        """Count bytes and time; a round that is not late is waited for at once."""
        self.sent += posted.sent
        if self.clock is not None:
            busiest = posted.plans[int(posted.sent.argmax())]
            self.clock.posted(posted.turn.method, busiest, posted.links, late=late, early=early)
            if not late:
                self.clock.merged(posted.turn.number)

    def _bring_in(self, flights: Sequence[Flying]) -> None:
        """Merge these exchanges, the oldest first."""
        for flight in tuple(flights):
            self._flying.remove(flight)
            self._prune(flight.plans)
            ignored = self._ignored.pop(flight, np.zeros(0, bool))
            if self._momentum:
                self.table[AHEAD][np.flatnonzero(ignored)] = 0
            with self._unchanged(ignored):
                flight.merge()
                if self.clock is not None and self.scheduler.delayed:
                    self.clock.merged(flight.turn.number)
                self._finish(flight)

    def _finish(self, done: Flying | Mean) -> None:
        """Pass the notes to the method."""
        self.states = shared(
            self.method.finish(state, plan, note, done.heard(node))
            for node, (state, plan, note) in enumerate(
                zip(self.states, done.plans, done.turn.notes, strict=True)
            )
        )

    def _new_turn(self, method: Method, contexts: Sequence[Context]) -> Turn:
        number = self.scheduler.next_round
        notes = once(
            lambda s, c: np.asarray(method.note(s, number, c), np.float64),
            self.states,
            contexts,
        )
        values = self.table, self._rounding
        return Turn(number, *values, method, self._together, self.states, notes, self._ranks)

    def _contexts(self) -> list[Context]:
        """What each node reports to the method."""
        method, rates, timing = self.method, self.table.rates, self._timing
        if self.losses is None or not method.needs_loss:
            contexts = [Context.of(method, rates, None, timing)] * len(self.states)
        else:
            contexts = [Context.of(method, rates, loss, timing) for loss in self.losses]
        if self.samples is None:
            return contexts
        return [one.with_samples(self.samples, node) for node, one in enumerate(contexts)]

    # Hooks -----------------------------------------------------------------------------------

    def _begin(self, number: int, nodes: Array) -> None:
        """Give the method's own arrays on these nodes their first values."""
        for node in np.flatnonzero(nodes).tolist():
            values = self.table.node(node)
            values.begin(self.method, self.states[node], number, alone=len(self.states) == 1)
            if self.method.needs.shared:
                self._origins[node] = values.checksum()
        self._clear_leads(nodes)
        if self._edits:
            self._edits.begins(self._sample(), nodes)
        self._restarts = self._restarts & ~nodes

    def _hook(self, action: Action) -> None:
        """Call a hook of the method on the whole model of each node."""
        for node, state in enumerate(self.states if len(self.states) > 1 else ()):
            self.table.node(node).call(action.kind, self.method, state, action.number)


def simulated_drift_correction(
    given: bool | DriftCorrection, slots: Sequence[str], staleness: int
) -> DriftCorrection:
    """Return the rules that a simulation's argument ``drift_correction`` stands for.

    Raises:
        ConfigError: if they do not fit the other arguments.
    """
    if not given:
        return DriftCorrection()
    require_no_staleness(staleness)
    if not isinstance(given, DriftCorrection):
        return DriftCorrection.for_optimizer("Adam" if VARIANCE in slots else "SGD", 0.9)
    if given.shares_second_moment and VARIANCE not in slots:
        raise ConfigError(f"{given} needs the second moment: add {VARIANCE!r} to slots.")
    return given


def shared(states: Iterable[State]) -> list[State]:
    """The same states; equal ones are one object, so that they are found quickly."""
    known: dict[State, State] = {}
    return [known.setdefault(state, state) for state in states]


def once(
    function: Callable[[State, Context], T], states: Sequence[State], contexts: Sequence[Context]
) -> list[T]:
    """The function's value for each node; it is computed once for the same two objects."""
    known: dict[tuple[int, int], T] = {}
    values = []
    for state, context in zip(states, contexts, strict=True):
        key = id(state), id(context)
        if key not in known:
            known[key] = function(state, context)
        values.append(known[key])
    return values

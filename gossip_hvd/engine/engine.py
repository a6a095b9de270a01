"""The engine turns the events of a step into rounds, for one model on one rank.

    ready         a gradient is final     its chunks are sent, if the timing is "backward"
    reduced       all gradients are       a round is due; an all-reduce is waited for here
    before_step   the optimizer begins    the method may prepare the weights
    after_step    it has stepped          send the chunks that are left, wait, mix

``Scheduler.actions`` says what follows from each event, and ``RoundRunner.run`` runs each round.

Every operation that waits is a generator that yields what it waits for. A caller may block on it
(``progress.drive``), poll it from a hook, or, in a simulation, alternate with other ranks.

Other folders use the operations and plain properties of ``Engine``, and none of its parts
(``tests/engine/test_surface.py``). A membership also gets an ``EngineControl``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np

from gossip_hvd.buffer.device import Device
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.engine.control import EngineControl
from gossip_hvd.engine.factor_exchange import FactorExchange
from gossip_hvd.engine.finite_vote import FiniteVote
from gossip_hvd.engine.fixed_options import FixedOptions
from gossip_hvd.engine.flights.backward import DeviceSource, Source
from gossip_hvd.engine.loop_checks import LoopChecks
from gossip_hvd.engine.membership import FixedNodes
from gossip_hvd.engine.not_finite import NotFiniteGradients
from gossip_hvd.engine.progress import Progress, Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.scheduler import ROUNDS, Action, Scheduler
from gossip_hvd.engine.weights.deferred import Deferred
from gossip_hvd.engine.weights.edits import Edits
from gossip_hvd.engine.weights.equal_replicas import EqualReplicas
from gossip_hvd.engine.weights.lead import Lead
from gossip_hvd.engine.weights.merge import Merge
from gossip_hvd.engine.weights.optimizer_state import OptimizerState, StateMerge
from gossip_hvd.engine.weights.weight_changes import WeightChanges
from gossip_hvd.methods.contract import Context, Method, State
from gossip_hvd.methods.plan import BLOCKING, GRADIENTS, WEIGHTS, Round
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.recorder import Recorder


class Engine:
    """Runs one method for one model on one rank.

    Args:
        ctx: this rank's place, wire and values.
        method: plans the rounds and mixes what arrives.
        seed: of every random choice; equal on all ranks.
        timing: ``"blocking"``: exchange after the local step, x ← Σ W (x − γd); ``"backward"``: the
            same, but chunks leave when they are ``ready``, if the method allows it; ``"delayed"``:
            exchange during the next step, x ← Σ W x − γ d(x).
        staleness: how many steps a delayed exchange may be late before a step waits for it. If the
            method is ``linear``, the next round is sent meanwhile; otherwise it stays pending.
        progress: polls exchanges while the program computes; by default the caller does.
        tuner: may time the rounds, and change their options; by default nothing does.
        membership: says which nodes take part; by default they never change.
        checks: whether to warn of loops that defeat the method.
        corrected_model: the model's number in the job, with ``lr_correction``; otherwise None.

    Attributes:
        rounds: runs the rounds, and keeps what they change.
        loss: of this node, equal on all its ranks; for methods with ``needs_loss``.
        lr_correction: keeps the factor for the learning rate; None without that option.
        samples_of: returns a rank's samples in a step; None if they are not known.
        replicas: decides which steps end with a merge, before or under an all-reduce.
        finite_vote: tells all ranks of a gradient that is not finite, if the adapter runs it.
    """

    def __init__(
        self,
        ctx: RankContext,
        method: Method,
        *,
        seed: int = 0,
        timing: str = BLOCKING,
        staleness: int = 0,
        progress: Progress | None = None,
        tuner: FixedOptions | None = None,
        membership: FixedNodes | None = None,
        checks: bool = True,
        corrected_model: int | None = None,
    ) -> None:
        self.staleness, self.membership = staleness, membership or FixedNodes()
        self.rounds = RoundRunner(ctx, method, seed, timing, staleness, progress, self.membership)
        self.loss: float | None = None
        self.lr_correction: FactorExchange | None = None
        if corrected_model is not None:
            self.lr_correction = FactorExchange(self.rounds, corrected_model)
        self.samples_of: Callable[[int], float] | None = None
        self.tuner = tuner or FixedOptions()
        self.replicas = EqualReplicas(self.rounds)
        self.finite_vote = FiniteVote(self.rounds, self.tuner.script_reads_gradients)
        self._checks = LoopChecks(self.rounds, enabled=checks)
        self._changes = WeightChanges(self.rounds, self._checks, tuned=self.tuner.changes_options)
        self._backward_blocks = False
        self.tuner.restart(self.rounds)
        self.method.require_timing(self.timing)
        control = EngineControl(self.rounds, self._apply_action, self._on_new_context)
        self.membership.attach(self, control)

    # The life of a step ------------------------------------------------------------------------

    def learn(self, rates: float | Sequence[float]) -> None:
        """Report the learning rate of the next step: one for all fields, or one for each."""
        if (factor := self.lr_factor) != 1:  # Methods need the rate that the step really has.
            rates = np.multiply(factor, rates).tolist()
        self.ctx.values.learn(rates)

    def ready(self, fields: Iterable[int], source: Source) -> None:
        """Send the chunks of these fields if the timing allows; their gradients are final."""
        with self.tuner.working():
            if not (self.rounds.early or self._backward_blocks):
                self._begin_backward(source)
            if not self.pending:
                self.rounds.admit_ready(fields)

    def _begin_backward(self, source: Source) -> None:
        stopwatch = cast(DeviceSource, source).stopwatch() if self.ctx.values.device else None
        self.tuner.backward_begins(stopwatch)
        idle = not (self.pending or self.defers or self.alone) and self.scheduler.synchronized
        if self.backward and idle and self.membership.may_start(self.number):
            self.rounds.start_early(self._method_context(), source)
        self._backward_blocks = not self.rounds.early

    def before_reduced(self) -> None:
        """Queue on a GPU what ``reduced`` reads, so that the wait for backward covers it too.

        This is optional. Only the optimizer's step may change weights between the two calls.
        """
        self._changes.before_reduced()

    def end_of_backward(self) -> None:
        """Read the last gradients that are ready; call it when backward has ended."""
        self._backward_blocks = False
        with self.tuner.working():
            self.rounds.end_of_backward()

    def reduced(self, *, by_host: bool = True, needs_exact: bool = False) -> Steps | None:
        """Count one more pending round; call it when the node has averaged its gradients.

        Args:
            by_host: whether they are the mean of all ranks, as ``HostAllReduce`` assumes. If not,
                a round of that method is the exact all-reduce; other methods ignore this.
            needs_exact: whether this rank objects to a quantized all-reduce of these gradients.

        Returns:
            The operation that runs it, if the local step needs its result; otherwise None.
        """
        self.rounds.replaces_host, self.rounds.needs_exact = not by_host, needs_exact
        with self.membership.newest():
            self._changes.notice_edit(self.replaced, ends_reduction=True)
            actions = list(self.scheduler.actions("reduced"))
            while actions and actions[0].kind not in ROUNDS:
                self._apply_action(actions.pop(0))
        if not actions:
            return None
        return self.membership.guard(self._run_actions(actions), self._rounds_of_step)

    def count_empty_round(self) -> bool:
        """Try to count the round of a reduction by the host library, in place of ``reduced``.

        Returns:
            Whether it has nothing to time or to vote on, and is counted. Its step then needs no
            other call than ``count_step``.
        """
        rounds, scheduler = self.rounds, self.scheduler
        number = scheduler.next_round
        is_busy = scheduler.pending or not scheduler.begun or self.replicas.may_vote_in(number)
        if is_busy or self.defers or not self.tuner.skip_round():
            return False
        rounds.scheduler = scheduler.continued_at(number + 1, begun=True)
        rounds.sequence += 1
        return True

    def count_step(self) -> None:
        """Count a step of the optimizer; ``before_step`` does that too."""
        self.replicas.count_step()
        self.tuner.count_step(self.reductions)

    def before_step(self, *, closure: bool = False) -> None:
        """Let the method prepare the weights; call it just before the optimizer steps.

        If the step first computes gradients in a ``closure``, call ``before_update`` after that.
        """
        self._changes.before_step()
        self.count_step()
        for action in self.scheduler.actions("before_step"):
            self._apply_action(action)
        self.place_arrays()
        if not closure:
            self.before_update()

    def place_arrays(self) -> None:
        """Let rounds use what memory a GPU has free; once a step, as ``before_step`` does."""
        self.ctx.values.place_arrays()

    def before_update(self) -> None:
        """Take the lead out of the weights, which the optimizer is about to change."""
        if factors := self._changes.step_factors:
            self._changes.lead.remove(factors)

    def after_update(self) -> None:
        """Add the lead now, before the program's hooks; otherwise ``after_step`` does it."""
        self._changes.after_update()

    def after_step(self) -> Steps:
        """Run the rounds that are due, after the optimizer has stepped or skipped its step."""
        for action in self.scheduler.actions("after_step"):
            if action.kind == "after_step":  # The method's hook completes the step.
                self._apply_action(action)
        yield from self._changes.after_step(self._restartable(self._rounds_of_step))

    def _rounds_of_step(self) -> Steps:
        actions = self.scheduler.actions("after_step")
        yield from self._run_actions([one for one in actions if one.kind != "after_step"])
        yield from self.lr_correction.end_steps() if self.lr_correction else ()

    def step_failed(self) -> bool:
        """End a step that has raised; return whether the method had changed the weights for it."""
        was_in_step, self.rounds.scheduler = self.in_step, self.scheduler.between_steps()
        self._changes.lead.cancel()
        return was_in_step and bool({*self.method.hooks} - {"begin"}) and not self.alone

    def replaced(self) -> None:
        """Forget what belongs to the old weights, after the program has replaced them."""
        self._changes.replaced()
        for action in self.scheduler.actions("replaced"):
            self._apply_action(action)

    # The scheduler's actions -------------------------------------------------------------------

    def _run_actions(self, actions: Iterable[Action]) -> Steps:
        late = False
        for action in actions:
            if action.may_wait and self.rounds.flying:
                late = late or not (yield from self.rounds.arrived())
            if action.kind not in ROUNDS:
                self._apply_action(action)
            elif not (late and action.may_wait):
                yield from self._run_round(action)

    def _run_round(self, action: Action) -> Steps:
        """Run a round; after nodes have changed, skip it or take a mean in its place."""

        def run() -> Steps:  # The tuner may change the method's state first.
            yield from self.rounds.run(self._method_context())

        if action.kind == "resynchronize" and self.method.when(action.number) == "reduction":
            yield from self.membership.resynchronize()  # The step needs the round all the same.
        elif action.kind != "post":
            yield from self.membership.begin_round(action.number)
            if action.kind == "resynchronize":
                yield from self.membership.resynchronize()
            self._apply_action(action)
            return
        method = self.method
        if method.needs.replicated:
            self.finite_vote.note_all_reduce()
        yield from self.tuner.run_round(run())
        yield from self.replicas.after_round(
            action.number,
            has_gossiped=not method.needs.replicated,
            is_out_of_data=self.tuner.is_out_of_data,
        )
        yield from self._share_second_moment(action.number)
        if self.lr_correction and self.method.writes != method.writes:
            yield from self.lr_correction.begin_again()

    def _share_second_moment(self, number: int) -> Steps:
        """Run the exchange that ``drift_correction`` adds to some rounds; no tuner times it."""
        done = self.rounds.last_plan
        if self.alone or done is None or done.number != number:
            return
        if plan := self.rounds.drift_correction.second_moment_round(done, self.wire_dtype):
            yield from self.rounds.share_second_moment(plan)
            self.tuner.program_resumes()

    def _restartable(self, operation: Callable[[], Steps]) -> Steps:
        """Run an operation that asks the scheduler what is due; again, if the nodes change."""
        return self.membership.guard(operation(), operation)

    def _apply_action(self, action: Action) -> None:
        """Carry out an action of the scheduler that needs no other rank."""
        self.rounds.scheduler, values = self.scheduler.after(action), self.ctx.values
        if action.kind == "begin":
            alone = len(self.ctx.cluster.nodes) == 1
            values.begin(self.method, self.state, action.number, alone=alone)
            self._changes.begun()
        elif action.kind == "forget":
            self.rounds.forget()
        elif action.kind in self.method.hooks and not self.alone:
            self._method_context()  # Raises if a report is missing.
            values.call(action.kind, self.method, self.state, action.number)

    def _method_context(self) -> Context:
        context = Context.of(self.method, self.ctx.values.rates, self.loss, self.timing)
        if self.samples_of is not None:
            samples = (self.ctx.sharded or self.ctx.cluster).node_samples(self.samples_of)
            context = context.with_samples(samples, self.ctx.node)
        if self.tuner.slowed:
            context = replace(context, slowed=True)
        return replace(context, origin=self.rounds.origin) if self.rounds.origin else context

    # Between two steps -------------------------------------------------------------------------

    def poll(self) -> None:
        """Poll the exchanges in flight once, unless a thread does it."""
        self.rounds.poll()

    def defer(self) -> None:
        """Let rounds change a copy of the weights from now on; ``commit`` copies it back."""
        self.ctx.values.defer([slot for slot in self.method.writes if slot != GRADIENTS])

    def commit(self) -> None:
        """Copy back the changes of the rounds since ``defer``."""
        self.ctx.values.undefer(commit=True)

    def run_pending(self) -> Steps:
        """Run every pending round, even if staleness allows to wait: peers may need it."""
        mixes, steps = self.pending and not self.defers, self._restartable(self._run_due_rounds)
        yield from self._changes.between_steps(steps, self.replaced) if mixes else steps

    def _run_due_rounds(self) -> Steps:
        yield from self._run_actions(self.scheduler.due_rounds(awaited=True))
        yield from self.lr_correction.end_steps() if self.lr_correction else ()

    def finish_in_flight(self) -> Steps:
        """Wait for the rounds in flight and apply them; pending rounds stay pending."""
        steps = self._restartable(self.rounds.apply_all)
        yield from steps if self.defers else self._changes.between_steps(steps, self.replaced)

    def drain(self) -> Steps:
        """Run every pending round, and apply those in flight."""
        mixes, steps = self.weights_pending or self.defers, self._drain()
        yield from self._changes.between_steps(steps, self.replaced) if mixes else steps

    def _drain(self) -> Steps:
        self.commit()
        yield from self._restartable(self._finish_all_rounds)

    def _finish_all_rounds(self) -> Steps:
        yield from self._run_due_rounds()
        yield from self.rounds.apply_all()
        yield from self.tuner.finish_vote()
        yield from self.lr_correction.finish_measurement() if self.lr_correction else ()
        yield from self.membership.after_drain()

    def discard(self) -> Steps:
        """Finish all rounds, since peers wait for them, and change no weights."""
        if self.pending:
            self.defer()
        yield from self.run_pending()
        self.replaced()
        yield from self._restartable(self._finish_all_rounds)

    def together(
        self, operation: Callable[[], Steps], afterwards: Callable[[], Steps] = lambda: iter(())
    ) -> Steps:
        """Drain, then run an operation that all nodes have to complete.

        Args:
            operation: is repeated if a node is lost in it.
            afterwards: runs once, when it is complete; it may wait for ranks of this node only.
        """

        def synchronized_first() -> Steps:
            if not self.scheduler.synchronized:
                yield from self.membership.resynchronize()
            yield from operation()

        return self.membership.together(self.drain, synchronized_first, afterwards)

    def average(self, slot: str = WEIGHTS, *, exact: bool = False, of_first: bool = False) -> Steps:
        """Replace a slot by its exact mean over nodes, the same bits on every rank.

        The weights become the method's shared model instead if it has one, unless ``exact``, or the
        program has just edited them. With a lead, the next step goes on from the replica. With
        ``of_first``, only the first rank counts in a mean.
        """
        edited = self._changes.changed_suddenly()  # The drain takes an edit for seen.
        merge = Merge(
            self.rounds, self._changes, slot, exact=exact, edited=edited, of_first=of_first
        )
        yield from self.together(partial(merge.between_nodes, self.replaced), merge.within_node)

    def merge_replicas(self, state: OptimizerState) -> Steps:
        """Make the nodes' weights and their optimizers' states equal; see ``needs_merge``."""
        yield from self.together(self.replicas.compare_weights)
        if self.replicas.weights_differ:
            yield from self.average(of_first=self.replicas.began_apart)
        merge = StateMerge(self.rounds, state)
        yield from self.together(merge.between_nodes, merge.within_rank)
        self.replicas.note_merge()

    def keep_replica_state(self) -> Callable[[], None]:
        """Return a function that undoes what ``average`` does to the method's state.

        That is for a caller who puts this node's own weights back before the next round: a merge
        resets the numbers that belong to them, such as push-sum's weight. Drain the engine first.
        """
        state = self.state

        def restore() -> None:
            self.state = state

        return restore

    def before_broadcast(self, *, edited: bool, whole: bool) -> Steps:
        """Finish all rounds before one rank's weights replace the others'; all ranks must call.

        Args:
            edited: whether ``edited`` is true on that rank, or ``edits.origins`` differ between
                ranks: anchors that have begun apart are not made equal with the weights.
            whole: whether all weights are sent, and not only some tensors.
        """
        if self.edits is None:
            edited = whole
        if edited:
            self.replaced()
        elif whole:
            self.rounds.forget()
        for flight in self.rounds.unapplied:
            flight.spec.keeps_own_values = flight.spec.ignored
        yield from self._drain()
        self._changes.before_broadcast(goes_on=whole and not edited and self.scheduler.begun)

    def after_broadcast(self) -> None:
        """Update the method's state, once this rank has the weights that were broadcast."""
        self._changes.after_broadcast()

    def close(self) -> None:
        """Stop moving bytes; call it after ``drain``."""
        self.rounds.progress.close()

    # Going on with other nodes, another model or a saved state ---------------------------------

    def _on_new_context(self, keep_state: bool) -> None:
        if not keep_state:
            self._changes.reset()
        self._changes.forget_history()
        if self.lr_correction:
            self.lr_correction.restart()
        self._backward_blocks = False
        self.replicas.restart()
        self.finite_vote.restart()
        self.tuner.restart(self.rounds)  # Other nodes may have other links.

    def continue_at(self, number: int, *, pending: int = 0, begun: bool = False) -> None:
        """Set the number of the next round; nothing may be in flight."""
        self.rounds.scheduler = self.scheduler.continued_at(number, pending=pending, begun=begun)

    def resume(self, before: Engine) -> None:
        """Continue the count of a drained engine for the same ranks and wire.

        The method's state continues too, unless the number of segments has changed. Its arrays
        start again, since their size was that of the old model.
        """
        self.continue_at(before.number)
        self.replicas.suspect()  # Gossip may have left apart what was frozen then.
        self.loss, self.rounds.sequence = before.loss, before.rounds.sequence
        if self.lr_correction and before.lr_correction:
            self.lr_correction.resume(before.lr_correction)
        self.tuner.restart(self.rounds, before.tuner.chosen)
        if before.state.segments == self.state.segments:
            self.state = before.state

    def take_over_tuning(self, stored: Sequence[Any], chosen: Any = None) -> None:
        """Go on from another job's ``Tuner.stored`` and its choice; nothing may be in flight."""
        self.tuner.take_over(stored)
        self.tuner.restart(self.rounds, chosen)

    def with_choice_in(self, plain: Mapping[str, Any]) -> Engine:
        """Return a copy whose tuner has a saved state's choice; it is for inspection only."""
        other = copy(self)
        other.rounds = copy(self.rounds)
        other.tuner = self.tuner.copy_for(plain, other.rounds)
        other._changes = WeightChanges(other.rounds, self._checks)
        return other

    # What an adapter may ask -------------------------------------------------------------------

    @property
    def layout(self) -> Layout:
        """The model's tensors and segments."""
        return self.rounds.ctx.layout

    @property
    def device(self) -> Device | None:
        """The GPU that does the rounds' arithmetic; None if the host does."""
        return self.rounds.ctx.values.device

    @property
    def memory(self) -> Memory:
        """The program's own tensors, also while rounds change a copy."""
        values = self.rounds.ctx.values
        return values.deferred.under if values.deferred else values.memory

    @property
    def cluster(self) -> Cluster:
        """The nodes that exchange; of a sharded model, the ranks that have this rank's shards."""
        return self.rounds.ctx.cluster

    @property
    def rank(self) -> int:
        """This rank's number in the world."""
        return self.rounds.ctx.rank

    @property
    def node_ranks(self) -> tuple[int, ...]:
        """All ranks of this rank's node, whichever shards they hold."""
        return self.rounds.ctx.nodes[self.rounds.ctx.node]

    @property
    def siblings(self) -> Sequence[int]:
        """The other ranks of this node, with which it shares the result of every round."""
        return self.rounds.ctx.siblings

    @property
    def record(self) -> Recorder:
        """The counters of bytes, and the last events."""
        return self.rounds.ctx.record

    def plan(self, number: int) -> Round:
        """Return what this node would send and receive in a round, given the present state."""
        return self.rounds.plan(number)

    @property
    def method(self) -> Method:
        """The method, as it was given or as the tuner has chosen it."""
        return self.rounds.method

    @property
    def has_equal_replicas(self) -> bool:
        """Whether all nodes step with one gradient, and no gossip has left them apart."""
        return self.method.needs.replicated and not self.replicas.may_differ

    @property
    def needs_merge(self) -> bool:
        """Whether this step ends with a merge, since an all-reduce needs equal replicas."""
        return self.replicas.needs_merge

    @property
    def state(self) -> State:
        """The method's state before the next round."""
        return self.rounds.state

    @state.setter
    def state(self, state: State) -> None:
        self.rounds.state = state

    @property
    def timing(self) -> str:
        """The timing, by the name that methods and stored states use; see ``plan.of_method``."""
        return self.rounds.timing

    @property
    def lr_factor(self) -> float:
        """The factor for the learning rate of the next step; 1 without ``lr_correction``."""
        return self.lr_correction.factor if self.lr_correction else 1.0

    @property
    def wire_dtype(self) -> str | None:
        """The format of gossiped values, as it was given or as the tuner has chosen it."""
        return self.rounds.ctx.wire_dtype

    @property
    def backward(self) -> bool:
        """Whether rounds start during backward; equal on all ranks."""
        return self.rounds.backward

    @property
    def number(self) -> int:
        """Rounds started so far; the next one has this number."""
        return self.rounds.number

    @property
    def pending(self) -> int:
        """Completed gradient reductions whose round has not started."""
        return self.rounds.scheduler.pending

    @property
    def not_finite(self) -> NotFiniteGradients:
        """When the gradients have ceased to be finite."""
        return self.ctx.not_finite

    @property
    def reductions(self) -> int:
        """Gradient reductions so far: the rounds that have started, and the pending ones."""
        return self.rounds.scheduler.reductions

    @property
    def overdue(self) -> bool:
        """Whether a pending round can wait no longer; between two steps, one was skipped."""
        return self.rounds.scheduler.overdue

    @property
    def in_step(self) -> bool:
        """Whether ``before_step`` has been called, and its ``after_step`` has not ended."""
        return self.rounds.scheduler.current_step is not None

    @property
    def alone(self) -> bool:
        """True with one node whose ranks have equal weights: nothing is exchanged."""
        return self.rounds.alone

    @property
    def in_flight(self) -> bool:
        """True while an exchange is under way behind the computation."""
        return bool(self.rounds.flying)

    @property
    def unsent_bytes(self) -> int:
        """Bytes of this rank that the round from backward has left for the step; 0 without one."""
        early = self.rounds.early
        return sum(chunk.nbytes for chunk in early.unadmitted) if early else 0

    @property
    def weights_pending(self) -> bool:
        """Whether a round that is pending or under way changes more than gradients."""
        pending = range(self.number, self.rounds.scheduler.reductions)
        return (
            not self.rounds.scheduler.synchronized
            or self.membership.catching_up
            or any({*flight.spec.plan.slots} - {GRADIENTS} for flight in self.rounds.flying)
            or any(self.method.when(number) == "step" for number in pending)
        )

    @property
    def defers(self) -> bool:
        """Whether rounds change a copy of the weights, as they do from ``defer`` to ``commit``."""
        return self.rounds.ctx.values.deferred is not None

    @property
    def edits(self) -> Edits | None:
        """The detector of edited weights; None if the method needs none."""
        return self._changes.edits

    @property
    def edited(self) -> bool:
        """Whether the method's state may belong to other weights than this rank has now."""
        return self._changes.edited

    # For this folder only ----------------------------------------------------------------------

    @property
    def ctx(self) -> RankContext:
        """This rank's place, wire and values."""
        return self.rounds.ctx

    @property
    def scheduler(self) -> Scheduler:
        """The scheduler, which says which rounds have run and what follows from an event."""
        return self.rounds.scheduler

    @property
    def lead(self) -> Lead:
        """The lead of the weights over the replica."""
        return self._changes.lead

    @property
    def deferred(self) -> Deferred | None:
        """The copy of the weights that rounds change since ``defer``; None if there is none."""
        return self.ctx.values.deferred

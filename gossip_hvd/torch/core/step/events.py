"""What happens at every gradient reduction and at every step of one optimizer."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch

from gossip_hvd.adapter import iterations
from gossip_hvd.adapter.checks.one_model import TrainedWeights
from gossip_hvd.adapter.model import Callbacks, Model
from gossip_hvd.adapter.registry import Adapter, everywhere, register, running
from gossip_hvd.adapter.replica_repair import repair_replicas
from gossip_hvd.adapter.subscribers import observe_steps
from gossip_hvd.advice import name_of
from gossip_hvd.buffer.blocks import Segments
from gossip_hvd.buffer.device import DeviceStep
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.deadlock import RETRAINING
from gossip_hvd.job.session import current
from gossip_hvd.torch.core.checks import mistakes
from gossip_hvd.torch.core.checks.checked_steps import CheckedSteps
from gossip_hvd.torch.core.checks.dropped_gradients import DroppedGradients
from gossip_hvd.torch.core.checks.gossip_guards import StepCollectives
from gossip_hvd.torch.core.checks.habits import TORCH_CHECKS
from gossip_hvd.torch.core.checks.local_parameters import replicate
from gossip_hvd.torch.core.checks.merged_weights import weights_to_compare
from gossip_hvd.torch.core.checks.observers import Observed
from gossip_hvd.torch.core.device.cuda import Streams
from gossip_hvd.torch.core.hooks.steps import Closure, StepHooks, after_scaled_steps
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer, weakly
from gossip_hvd.torch.core.operations.profiler import connect_profiler
from gossip_hvd.torch.core.reduction.ddp_reduction import DdpReduction
from gossip_hvd.torch.core.reduction.gradients import Named
from gossip_hvd.torch.core.reduction.reducers import NodeLoss, Reducers, ReductionOptions
from gossip_hvd.torch.core.reduction.reduction import NodeReduction
from gossip_hvd.torch.core.step.corrected_rates import CorrectedRates
from gossip_hvd.torch.core.step.examination import Examination
from gossip_hvd.torch.core.step.parameters import TrainedParameters
from gossip_hvd.torch.core.step.projections import Projections
from gossip_hvd.torch.core.step.ready import ReadyGradients
from gossip_hvd.torch.core.step.shadows import LATER, SKIPPED, STEPPED, UNUSED, Shadows
from gossip_hvd.torch.core.step.skipping import SkippingScript
from gossip_hvd.torch.core.step.weight_copies import WeightCopies


class Training:
    """The adapter of PyTorch: tells a model about the reductions and steps of its optimizer.

    Attributes:
        model: runs the rounds.
        optimizer: the program's.
        parameters: those that the optimizer trains.
        shadows: the ranks of this node that are out of data.
        reduction: averages gradients over the node.
        projections: the user's functions that follow steps and mixing.
        loss: the mean of what the ranks of the node report.
        sampler: gives what is read of the steps to its subscribers.
        checks: compare the steps with those of other ranks.
    """

    is_fresh = True
    """Whether the optimizer has neither stepped, nor been named in a ``restore`` that loaded it."""

    def __init__(
        self,
        make_model: Callable[[Callbacks], Model],
        optimizer: WrappedOptimizer,
        named: Sequence[Named],
        options: ReductionOptions,
        segments: Segments,
        examination: Examination,
    ) -> None:
        callbacks = Callbacks(
            step_is_over=weakly(self._step_is_over),
            keeps_weights=weakly(self._keeps_weights),
            before_rounds=weakly(self._before_rounds),
            after_rounds=weakly(self._after_rounds),
            allows_background_round=weakly(self._allows_background_round),
        )
        model = make_model(callbacks)
        connect_profiler()
        self.model, self.optimizer = model, optimizer
        rates = self._corrected_rates = CorrectedRates(model, optimizer)
        self._examination, copies = examination, WeightCopies(optimizer, examination)
        self._examine_steps()
        self.parameters = TrainedParameters(
            model, optimizer, named, options, segments, copies, rates
        )
        layout = self.parameters.layout()  # It may be refused: then older optimizers lose nothing.
        _take_over(self.parameters.names, name_of("DistributedOptimizer"))
        self.sampler, self.checks = observe_steps(model)
        self.parameters.build(layout)
        self.shadows = Shadows(model, self.parameters, optimizer)
        self.projections = Projections(model)
        self._script = SkippingScript(model, self.parameters)
        self._collectives = StepCollectives(model)
        self.dropped = DroppedGradients(model.unused)
        seen = Observed(
            model,
            optimizer,
            self.parameters,
            self.shadows,
            self.sampler,
            rates.response_of,
            rates.trial_of,
        )
        self._checked = CheckedSteps(seen)
        for kind in TORCH_CHECKS:
            self.checks.add(kind(self.checks, seen))
        replicate(self.parameters.names)
        self._skipping = False
        self._early: ReadyGradients | None = None  # if the last backward has used it
        self._rates_before: list[float] = []  # learning rates when backward ended
        self._number = 0  # of the latest reduction, counted over all models
        self._reducers = Reducers(model, options.op)
        self.loss = NodeLoss(self._reducers, model)
        self.reduction = (
            DdpReduction(named, options, self._reducers, self, model, weakly(self._any_joined))
            if options.as_ddp or options.find_unused_parameters
            else NodeReduction(named, options, self._reducers, self)
        )
        self._steps = StepHooks(self)
        after_scaled_steps(_end_scaled_step)
        register(self)

    def trained_weights(self) -> TrainedWeights:
        """Return the parameters that are exchanged, for the check at the end of the job."""
        exchanged = self.parameters.exchanged
        return weights_to_compare(
            {n: p for p, n in self.parameters.names.items() if p in exchanged}
        )

    def keeps_frozen(self, parameter: torch.Tensor) -> bool:
        """Return whether a frozen parameter still gets the mean gradient, as under Horovod."""
        return id(parameter) in self.parameters.kept

    # The events of a step, in their order ------------------------------------------------------

    def begins(self) -> None:
        """A backward pass begins that ends with a reduction."""
        self.model.reclaim()
        self._script.take_back()
        self._checked.begins()
        self.dropped.begins(may_round=not self.model.had_empty_round)
        self.optimizer.reorder_hooks()
        parameters = self.parameters
        unusual = self.shadows.following or parameters.resting or parameters.changed
        self._early = None if unusual else parameters.early
        if self._early:
            parameters.notice_load()  # Later it would discard the round that begins now.
            self._early.begin()

    @property
    def keeps_layout(self) -> bool:
        """Whether the next round has the parameters of the last one."""
        return not (self.parameters.resting or self.parameters.changed)

    @property
    def streams(self) -> Streams | None:
        """Of the GPU on which a round reads gradients during this backward; None if none does."""
        return self._early.streams if self._early else None

    def ready(
        self, parameters: Sequence[torch.Tensor], averaged: Callable[[], bool], *, aside: bool
    ) -> None:
        """The round may send the chunks of these gradients, once the node has averaged them."""
        if (
            self._early
            and self._early.hold(parameters, averaged, aside) >= self.model.factory.batch_bytes
        ):
            self.model.ready(self._early.release(), self._early)

    def reducing(self) -> None:
        """This rank's gradients are on their way to the node; before any wait."""
        model = self.model
        model.engine.record.mark("reduce")
        self.shadows.skip(UNUSED)
        if Shadows.any_led and not self.shadows.following and (others := _undecided()):
            others[min(others)].shadows.word(LATER)
        # Horovod's ``join`` stands in for a rank in a reduction over all ranks, not in a rebuild.
        if not model.spans_all_ranks or self.parameters.changed:
            self._number = model.session.operations.step(model.key)
        # Before the wait for the node: a rank that trains other parameters sends other gradients.
        self.parameters.rebuild()
        self._reducers.calls.begun += 1
        if not model.had_empty_round:
            model.engine.before_reduced()
        if model.base_method.needs_loss and not (self.parameters.resting or model.spans_all_ranks):
            self.loss.begin()

    def waited_for_host(self, seconds: float | DeviceStep) -> None:
        """The host library has averaged over all ranks, and kept the step waiting so long."""
        self.model.tuner.timer.waited_for_host(seconds)

    def reduced(self) -> None:
        """The node has averaged its gradients."""
        if self._early and self._early.is_holding:
            self.model.ready(self._early.release(), self._early)
        if self._early or not self.model.had_empty_round:
            self.model.end_of_backward()
        if self._early:
            self._early.end(self.model.engine.unsent_bytes)
        if self.parameters.resting:
            return
        if not self.model.spans_all_ranks:
            self.shadows.find_leader(self._number, self._is_round_overdue)
        self._inform_engine()
        if not self.sampler.is_resting:
            self.sampler.sparse_bytes = self.reduction.sparse_bytes
        self._checked.reduced_in_node(self._early.blocked_by if self._early else None)
        self._run_round()
        if self._script.share_overflow(is_out_of_data=self.shadows.following) and self._early:
            self._early.note_overflow()
        self._checked.reduced()
        self.shadows.pending = self.shadows.leader is not None
        iterations.reduced(self.model)
        if not self._is_only_counted:
            self._script.hand_to_script()
            self._collectives.backward_ended()

    def _run_round(self) -> None:
        """Make the round pending; an all-reduce runs now."""
        if torch.are_deterministic_algorithms_enabled():
            self.model.factory.keep_first_choice()
        self.model.reduced()
        if not self.shadows.following:
            self.dropped.reduced(self.parameters.of_fields)

    def before_step(self, closure: Closure | None) -> Closure | None:
        """The optimizer is about to step; returns the closure that it is to call."""
        model = self.model
        model.reclaim()
        self._refuse_wrong_step(closure)
        if not self.sampler.is_resting:
            self.sampler.step_called()
        if closure is None and (self.reduction.is_private or not self._skipping):
            self._synchronize()
        if closure is None and self._is_only_counted:
            self._checked.before_step()
            model.before_step()
            return None
        self._script.take_back()
        # The learning rates may have changed since backward.
        rates = self._rates() if model.base_method.needs_rate else []
        if not (model.engine.alone or self.shadows.following):
            mistakes.refuse_late_changes(model.base_method, self._rates_before, rates)
        if rates:
            model.engine.learn(rates)
        self._rates_before = []
        if not self.parameters.resting:
            self._checked.before_step()
            if self._early:
                self._early.before_step()
            self.projections.before_step()
            model.before_step(closure=closure is not None)
            self.parameters.share()
            self._checked.prepared()
        return None if closure is None else self._synchronizing(closure)

    def _after_update(self) -> None:
        """Add the lead before the program's hooks, whose edits are no move of the optimizer."""
        if not self.shadows.pending:  # Ranks that have joined must first get the plain move.
            self.model.engine.after_update()

    def after_step(self) -> None:
        """The optimizer has stepped."""
        self.is_fresh = False
        self.dropped.stepped()
        if self._is_only_counted and not self.model.engine.in_step:
            self.reduction.used()
            self._script.stepped()
            self.projections.call()
            iterations.stepped(self.model)
            self.model.count_step()
            return
        self._collectives.stepped()
        self._checked.after_step()
        if self._early:
            self._early.after_step()
        self.reduction.used()
        self._script.stepped()
        self.shadows.agree_on(STEPPED)
        if not self.parameters.resting:
            self.parameters.copies.require_named()
            self.projections.after_step(self.parameters.names)
        self._mix()

    def _mix(self) -> None:
        self.projections.due = not self.parameters.resting
        iterations.stepped(self.model)
        self.model.after_step()
        if self.projections.due:
            self.projections.call()
        repair_replicas(self.model, self.parameters.state, self.sampler)
        self.model.count_step()

    def step_failed(self) -> None:
        """The step has raised; its round is run as that of a step that was skipped."""
        self._corrected_rates.restore_after_error()
        if self.model.engine.step_failed():
            self.model.break_off(
                f"optimizer.step() raised after method {self.model.base_method.name!r} had "
                "prepared the weights for it"
            )

    def end_skipped_step(self) -> None:
        """No step will use the last gradients: run their round, if no step has done so."""
        if self.model.run_overdue():
            self.model.count_step()

    def follow(self) -> None:
        """Repeat a step of ranks that still have data, with gradients of zero; see ``join``."""
        if self.model.spans_all_ranks:  # Only steps with a rebuild are announced.
            self.model.session.operations.step(self.model.key)
            self.parameters.rebuild()
            return
        optimizer, shadows = self.optimizer.found(), self.shadows
        if optimizer is None:
            return
        shadows.following = True
        try:
            self.reduction.follow()
            if not shadows.led:
                optimizer.step()
                optimizer.zero_grad()
        finally:
            shadows.following = False
        follow_leader()

    def repeat(self, what: int) -> None:
        """Do with the last gradient what the leader has done."""
        self.shadows.following, self.shadows.heard = True, what
        try:
            if self.shadows.skip(what) == STEPPED:
                self.reduction.used()
                self._mix()
        finally:
            self.shadows.following = False

    def _synchronizing(self, closure: Closure) -> Closure:
        """The closure of a step; it may compute the rest of a window of passes, or a short one."""
        skipping = self._skipping

        def both() -> Any:
            self._corrected_rates.restore()
            loss = closure()
            if not skipping:
                self._synchronize()
            self._script.take_back()
            self._checked.after_closure()
            if self._early:
                self._early.before_step()
            if self.model.base_method.needs.lead and not self.parameters.resting:
                self.model.engine.before_update()
                self.parameters.share()
            self._corrected_rates.apply()
            return loss

        return both

    def _synchronize(self) -> None:
        # If a rank of the node has joined, the node takes the leader's step.
        is_led = self.shadows.leader is not None or self.shadows.following
        self.reduction.before_step(again=not is_led)

    def _rates(self) -> list[float]:
        """The learning rate of every field."""
        groups = self.optimizer.groups
        if any(group.get("lr") is None for group in groups):
            raise ConfigError(
                f"method {self.model.base_method.name!r} computes with the learning rate, and this "
                f"{self.optimizer.kind.__name__} has none (lr=None): give it one, or use a "
                "method that needs none, such as 'crossover'."
            )
        by_id = {id(p): float(group["lr"]) for group in groups for p in group["params"]}
        # Zero for one that the program has taken out of the groups: it is not trained.
        return [by_id.get(id(p), 0.0) for p in self.parameters.of_fields]

    def _any_joined(self) -> bool:
        """Whether a rank of the job has only followed the last reduction, in ``join``."""
        job = self.model.session
        return job.operations.shadowed(self._number, range(job.world.size))

    def _is_round_overdue(self) -> bool:
        return not self._steps.in_step() and self.model.engine.overdue

    @property
    def _is_only_counted(self) -> bool:
        """Whether the last reduction had no round, and no check or joined rank needs its step."""
        is_quiet = self.model.had_empty_round and self.sampler.is_resting
        return is_quiet and self.shadows.leader is None and not self.shadows.following

    def _inform_engine(self) -> None:
        """Of what the method needs for its round, and of weights that the program has loaded."""
        if self.model.base_method.needs_rate:
            self._rates_before = self._rates()
            self.model.engine.learn(self._rates_before)
        if self.model.base_method.needs_loss:
            self._hear_loss()
        self.parameters.notice_load()

    def _hear_loss(self) -> None:
        engine, loss = self.model.engine, self.loss.mean()
        if loss is None and engine.loss is None and self.shadows.following:
            loss = math.nan  # A node that has never had data has no loss.
        if loss is not None:
            engine.loss = loss

    def _refuse_wrong_step(self, closure: Closure | None) -> None:
        mistakes.refuse_nesting(self.model.base_method, closure=closure is not None)
        if self.reduction.options.is_switched_off:  # Horovod lets each rank train those by itself.
            return
        mistakes.refuse_unknown(self.optimizer.groups, self.parameters.known)
        if len(self.parameters.known) > len(self.parameters.names):
            trained = {id(p) for one in trainings(running()) for p in one.parameters.names}
            mistakes.refuse_abandoned(self.optimizer.groups, trained)

    # What the model asks -----------------------------------------------------------------------

    def _step_is_over(self) -> bool:
        """A step that is under way may compute gradients itself; a led rank asks its leader."""
        return self.shadows.overdue if self.shadows.led else not self._steps.in_step()

    def _keeps_weights(self) -> bool:
        """Outside of a step, a forward may have used them already."""
        return not self._steps.in_step()

    def _allows_background_round(self) -> bool:
        """Not during a step, nor while ranks of the node follow each other's steps in ``join``."""
        shadows, model = self.shadows, self.model
        return not (self._steps.begun or shadows.pending or shadows.following or model.broken)

    def _before_rounds(self) -> None:
        self.shadows.agree_on(SKIPPED)
        self.parameters.notice_load()
        self.projections.before_rounds(self.parameters.exchanged)

    def _after_rounds(self) -> None:
        self.parameters.share()
        self.projections.after_rounds(self.parameters.exchanged)
        self.parameters.remember()

    # What the optimizer is given ---------------------------------------------------------------

    def attach(self, front: object) -> None:
        """Give the optimizer Horovod's methods, and this front as ``optimizer.gossip``."""
        optimizer, reduction = self.optimizer, self.reduction
        attributes = {
            "gossip": front,
            "zero_grad": optimizer.extended("zero_grad", before=self._before_zero_grad),
            "add_param_group": optimizer.extended("add_param_group", after=self._adopt_last_group),
            # Horovod's names; after all its passes a gradient is complete when backward returns.
            "synchronize": self._synchronize_for_script,
            "skip_synchronize": self._skip_synchronize,
            "backward_passes_per_step": reduction.passes,
            "set_backward_passes_per_step": self._set_passes,
            # Private there, yet Horovod's own tests read it.
            "_parameter_names": self.parameters.names,
        }
        on_parameters = (self.parameters.polling, reduction.hooked, reduction.weighing)
        optimizer.attach(
            self._steps, self._after_load, attributes, self.model.number, on_parameters
        )
        if self.model.base_method.needs.lead:
            optimizer.after_update(self._after_update)
        if self.model.traits.corrects_lr:  # Added last, so that it is first after a step.
            rates = self._corrected_rates
            optimizer.around_update(rates.apply, rates.finish, undo=rates.restore)

    def _synchronize_for_script(self) -> None:
        """Horovod's ``synchronize``; see ``NodeReduction.synchronize``."""
        self.reduction.synchronize()
        self.dropped.synchronized()

    def _set_passes(self, passes: int) -> None:
        self.reduction.await_passes(passes)
        vars(self.optimizer.itself)["backward_passes_per_step"] = passes

    @contextlib.contextmanager
    def _skip_synchronize(self) -> Iterator[None]:
        """Within it, a step reduces no gradients: ``synchronize`` has been called before."""
        before, self._skipping = self._skipping, True
        try:
            yield
        finally:
            self._skipping = before

    def _after_load(self, _: object) -> None:
        """The program has loaded an older state of the optimizer, and perhaps older weights."""
        self.reduction.await_passes()
        if not self.shadows.copying:
            self.parameters.state_loaded = True

    def _before_zero_grad(self) -> None:
        self._script.take_back()
        self.dropped.clearing(self.parameters.of_fields)
        self.end_skipped_step()
        self.reduction.used(cleared=True)

    def _adopt_last_group(self) -> None:
        given = self.optimizer.groups[-1]["params"]
        new = [p for p in given if p not in self.parameters.names]
        _take_over(new, f"add_param_group, with more {RETRAINING}")
        self._examination.find_copies()
        self.reduction.add(self.parameters.add(new))
        self._examine_steps()
        replicate(new)

    def _examine_steps(self) -> None:
        self._examination.find_behaviours(self.model)
        self._corrected_rates.take_behaviours(self._examination.behaviours)

    def hand_over(self, ids: set[int], *, together: bool) -> None:
        """Train these parameters no more, since another optimizer does.

        Args:
            ids: of the parameters.
            together: whether all ranks call; else this rank alone still has this optimizer.
        """
        if together:
            self.model.drain()
        self.reduction.drop(ids)
        self.parameters.drop(ids)
        if together and any(p.requires_grad for p in self.parameters.names):
            self.parameters.build(self.parameters.layout())
            return
        self.optimizer.detach()
        self.model.engine.close()


def trainings(adapters: Iterable[Adapter]) -> list[Training]:
    """Those of PyTorch's optimizers."""
    return [adapter for adapter in adapters if isinstance(adapter, Training)]


def _end_scaled_step(optimizer: object) -> None:
    """``GradScaler.step`` has returned, and may have skipped the optimizer's step."""
    for training in trainings(running()):
        if training.optimizer.found() is optimizer:
            training.dropped.stepped()
            training.end_skipped_step()


def follow_leader() -> None:
    """On a rank that has joined: repeat the leader's steps in its order, up to a reduction."""
    while undecided := _undecided():
        number, what = undecided[min(undecided)].shadows.word(UNUSED)
        if what == LATER:
            return
        undecided[number].repeat(what)


def _undecided() -> dict[int, Training]:
    """By their models' numbers, those of whose last gradient the leader has said nothing yet."""
    return {one.model.number: one for one in trainings(running()) if one.shadows.pending}


def _take_over(parameters: Iterable[torch.Tensor], call: str) -> None:
    """Take parameters over from optimizers that were wrapped before; on all ranks at once."""
    together = everywhere(current().world, call)
    mine = set(map(id, parameters))
    for older in trainings(running()):
        if ids := mine.intersection(map(id, older.parameters.names)):
            older.hand_over(ids, together=older in together)

"""Tells a ``Model`` about each training step of Keras's or TensorFlow's variables.

PyTorch's optimizers are observed by hooks on parameters. Keras and TensorFlow call with a list of
gradients and a list of variables instead, either directly or while a graph is traced. What they
have in common is here; what differs is in a ``Framework``.
"""

from __future__ import annotations

import math
import re
import time
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from gossip_hvd import messages
from gossip_hvd.adapter import iterations
from gossip_hvd.adapter.checks.one_model import TrainedWeights, sampled
from gossip_hvd.adapter.effects import Arguments
from gossip_hvd.adapter.host_reduction import avoids_fusion, starting_nccl
from gossip_hvd.adapter.model import Callbacks, Model
from gossip_hvd.adapter.optimizer_facts import OptimizerFacts
from gossip_hvd.adapter.option_facts import facts_of
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.adapter.registry import Adapter, everywhere, register, run_all_pending
from gossip_hvd.adapter.replica_repair import is_repair_due, repair_replicas
from gossip_hvd.adapter.subscribers import observe_steps
from gossip_hvd.adapter.variables.average_wait import AverageWait
from gossip_hvd.adapter.variables.comparison import agreed_layout, comparable
from gossip_hvd.adapter.variables.framework import (
    ABSENT,
    DENSE,
    SPARSE,
    Action,
    BackwardOverlap,
    Framework,
    NodeAverage,
    Shortcut,
)
from gossip_hvd.adapter.variables.host_routes import HostRoutes
from gossip_hvd.adapter.variables.overlap import UpdateRule, can_overlap
from gossip_hvd.adapter.variables.packing import Pack, packed, unpacked
from gossip_hvd.buffer.blocks import BlockFinder, Segments, layout_of
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.errors import ConfigError, OrderError
from gossip_hvd.job.agreement import require_agreement
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.job.context import Session
from gossip_hvd.methods import Method
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS

SAME_OPTIONS = {
    "optimizer": "Give every rank the same options. If a rank loads its model from a file that "
    "does not hold them, pass them to hvd.load_model too.",
    "tape": "Give hvd.DistributedGradientTape the same options on every rank.",
}
"""The advice for ranks whose arguments differ, by what reports the gradients."""

MERGING = {
    "optimizer": "hvd.average_variables(model.weights)",
    "tape": "hvd.average_variables(model.variables)",
}
"""By what reports the gradients, the call that averages the replicas."""


@dataclass(frozen=True)
class Wrapping:
    """The validated arguments of ``DistributedOptimizer`` or ``DistributedGradientTape``."""

    method: Method
    options: EngineOptions
    segments: Segments
    how: NodeAverage
    passes: int = 1
    ignored: tuple[str, ...] = ()
    texts: Mapping[str, str | None] = field(default_factory=dict)  # what a model's file stores
    optimizer: OptimizerFacts = field(default_factory=OptimizerFacts)


def backend_variable(variable: Any) -> Any:
    """The framework's own variable inside one of Keras 3; any other variable itself."""
    value = getattr(variable, "value", variable)
    return variable if callable(value) else value  # TensorFlow's variables have such a method.


class VariablesTraining:
    """The adapter of Keras and TensorFlow: tells a model about the steps of an optimizer or tape.

    Args:
        current: the running session.
        framework: the framework of the variables.
        wrapping: the user's arguments; process set and prefix of the average are set here.
        owner: what reports gradients: ``"optimizer"`` or ``"tape"``.

    Attributes:
        model: runs the rounds.
        framework: the framework of the variables.
        how: how gradients are averaged over the node.
        seconds: time that training steps have spent in rounds, including waits.
        optimizer: returns the Keras optimizer that has this gossip, and None for a tape.
        copies: the optimizer's own copies of the variables, which are mixed with them.
        named: the trained variables by name, without the copies.
        sampler: gives what is read of the steps to its subscribers.
        checks: compare the steps with those of other ranks.
        average_wait: shows the watchdog when a step waits for Horovod.
        overlap: sends buckets during backward; None if rounds begin after it.
    """

    def __init__(
        self, current: Session, framework: Framework, wrapping: Wrapping, owner: str = "optimizer"
    ) -> None:
        how, segments = wrapping.how, wrapping.segments
        groups = how.groups if isinstance(how.groups, int) else [len(g) for g in how.groups]
        facts = {
            "method": wrapping.method,
            **facts_of(wrapping.options),
            "gradient reduction": replace(how, groups=0),
            "groups": groups,
            "segments": segments if not callable(segments) else "a function",
            "framework": framework.name,
        }
        run_all_pending()
        require_agreement(current.world, "DistributedOptimizer", facts, SAME_OPTIONS[owner])
        given = Arguments.of(how.compression, how.predivide, groups, segments)
        given = replace(given, ignored=wrapping.ignored)
        self.model = Model(
            current,
            wrapping.method,
            wrapping.options,
            given,
            Callbacks(),
            merging=MERGING[owner],
            steps_later=owner == "tape",
        )
        why_no_mean = partial(_why_no_mean, weakref.ref(self))
        self.model.factory.set_facts(replace(wrapping.optimizer, why_no_mean=why_no_mean))
        self.framework, self._segments, self.owner = framework, segments, owner
        self.seconds = 0.0
        self.optimizer: Callable[[], Any] = lambda: None
        self._given, self._compresses = how, given.compression != "none"
        self._timed, self.average_wait = framework.timed_average(), AverageWait(self.model)
        self.how = self._completed(how)
        self._places: dict[object, int] = {}
        self._variables: list[Any] = []
        self.copies: list[Any] = []
        self._labels: list[str] = []
        self.named: dict[str, Any] = {}
        self.sampler, self.checks = observe_steps(self.model)
        self.overlap: BackwardOverlap | None = None
        self._merged_at = self._equal_at = 0
        self._steps_at_reduction = -1  # of the optimizer that a tape feeds
        self._in_order = self._has_all_reduced = self._was_by_host = False
        self._differing: set[int] = set()  # gradients that only some ranks had
        self._traced: dict[tuple[int, ...], list[int]] = {}
        self._memory: Memory | None = None
        self._others: weakref.WeakSet[VariablesTraining] = weakref.WeakSet()  # of these variables

    def _completed(self, how: NodeAverage) -> NodeAverage:
        """Return the user's arguments with this model's ranks, factor and names."""
        model, hvd, current = self.model, self.framework.hvd, self.model.session
        process_set = current.process_sets[self.framework.name]
        if model.delegated:
            process_set = hvd.global_process_set if current.world.size > 1 else None
        summed = how.op == hvd.Sum
        scale = partial(model.gradient_scale, summed=summed)
        # Ranks notice a loss at different steps; before the node's average that parts no weights.
        changes = model.scale_changes(summed=summed)
        return replace(
            how,
            factor=how.factor * (1.0 if changes else scale()),
            changing=scale if changes else None,
            process_set=process_set,
            prefix=model.key.replace(".", "_"),
            routes=HostRoutes(model, hvd.Compression.fp16) if model.host.library() else None,
        )

    def _connect_host(self, layout: Layout, variables: Sequence[Any]) -> None:
        """Tell the model whether Horovod can average these variables' gradients over all ranks."""
        model, current = self.model, self.model.session
        ranks = current.host_ranks.get(self.framework.name)
        if ranks is None or not model.options.is_auto_method:
            return
        if not self.framework.devices(variables).fit_all_ranks(current):
            return
        added = sum(one.nbytes for one in layout.fields if one.dtype == "bfloat16")  # as float32
        is_wide = added > 0 or any(one.itemsize > 2 for one in layout.fields)
        widening = 1 + added / max(1, layout.nbytes)
        model.host.connect(ranks, offers_fp16=is_wide and not self._compresses, widening=widening)
        self.how = self._completed(self._given)

    def _start_nccl(self, variables: Sequence[Any]) -> None:
        """Let NCCL connect every set of ranks that may average these variables' gradients."""
        model, name = self.model, f"{self.how.prefix}_start"
        for ranks, world in ((model.host.all_ranks, True), (self.how.process_set, model.delegated)):
            if ranks is not None and self.framework.devices(variables).gpus:
                with starting_nccl(model.session, world=world) as facts:
                    self.framework.start_nccl(variables, ranks, name, facts)

    @property
    def begun(self) -> bool:
        """Whether the variables are known, which they are from the first step on."""
        return self._memory is not None

    @property
    def active(self) -> bool:
        """Whether there are rounds to run, beside the average over the node."""
        # A graph that is traced while this node is alone must also run when others have joined.
        return self.begun and not self.model.delegated and not self.model.session.roster.stays_alone

    @property
    def merged(self) -> bool:
        """Whether all nodes have equal weights: no round has run since they were made equal."""
        exact = not self.active or self.model.engine.has_equal_replicas
        if exact:  # One gradient keeps ranks equal only if they all take the same step with it.
            return self.sampler.count == self._equal_at or not self.checks.replicas.differed
        return self.model.engine.number == self._merged_at

    @merged.setter
    def merged(self, value: bool) -> None:
        self._merged_at = self.model.engine.number if value else -1
        self._equal_at = self.sampler.count if value else -1

    def drain(self) -> None:
        """Finish all rounds, and keep the constraints of the variables; all ranks must call."""
        if self.begun:
            mixes = self.model.engine.in_flight
            self.model.drain()
            constrain(self._variables if mixes else ())

    def averaged(self) -> None:
        """Note that the replicas have been merged, and apply the variables' constraints again."""
        if self.active:
            constrain(self._variables)
        ranks_still_differ = self.model.engine.alone and self.checks.replicas.differed
        if not ranks_still_differ:
            self.merged = True

    def trained_weights(self) -> TrainedWeights:
        """Return the variables that are exchanged, for the check at the end of the job."""
        return TrainedWeights(self.named, _sample)

    def trains_only(self, variables: Sequence[Any]) -> bool:
        """Whether these include all variables that are exchanged; False before the first step."""
        given = {id(backend_variable(v)) for v in (*variables, *self.copies)}
        ours = self._variables
        return bool(ours) and all(id(backend_variable(v)) in given for v in ours)

    def among(self, variables: Sequence[Any]) -> list[bool]:
        """Return for each exchanged variable whether it is among these.

        The optimizer's own copies get an entry only if they are among them.
        """
        given, copies = (
            {id(backend_variable(v)) for v in some} for some in (variables, self.copies)
        )
        ours = (id(backend_variable(v)) for v in self._variables)
        return [key in given for key in ours if key in given or key not in copies]

    def made_equal(self, variables: Sequence[Any]) -> None:
        """Note that these variables of Keras or the framework are equal on all ranks now."""
        if self.trains_only(variables):
            self.merged = True

    def trains(self, variable: Any) -> bool:
        """Whether this variable of Keras or the framework is gossiped."""
        return self.framework.key(variable) in self._places

    def begin(
        self,
        named: Sequence[tuple[str, Any]],
        finder: BlockFinder | None,
        history: Mapping[str, Mapping[object, Any]] | None = None,
        copies: Sequence[tuple[Any, Any]] = (),
        earlier: BlockFinder | None = None,
    ) -> None:
        """Make the engine for these variables; all ranks must call.

        Args:
            named: every variable with its name, in the model's order.
            finder: finds the model's blocks by the names; None if names do not show them.
            history: the optimizer's buffers that the method exchanges, by slot and variable's key.
            copies: pairs of a variable and the optimizer's own copy of it.
            earlier: the finder of an earlier version, whose states may be loaded.

        Raises:
            ConfigError: if ranks differ, or there is nothing to train.
        """
        if not named:
            raise ConfigError("this optimizer has no variables to train.")
        for other in trainings(everywhere(self.model.session.world, "the optimizer's variables")):
            if any(other.trains(v) for _, v in named):
                if other.owner != self.owner:
                    self._require_harmless_repeat(other)
                # An optimizer that trained them before: its exchange may still be in flight.
                other.model.drain()
                # They may also be trained in turn, such as the common part of several tasks.
                self._others.add(other)
                other._others.add(self)
        layout, by_name = agreed_layout(
            self.model.session.world,
            f"the {self.owner}'s variables",
            self.framework,
            named,
            copies,
            lambda fields: layout_of(fields, self._segments, finder),
        )
        self.copies = [copy for _, copy in copies]
        ordered = self._variables = [by_name[each.name] for each in layout.fields]
        words = dict(zip(by_name, comparable([*by_name]), strict=True))
        self._labels = [
            f"{i}_{re.sub(r'[^A-Za-z0-9]+', '_', words[each.name])}"
            for i, each in enumerate(layout.fields)
        ]
        self._places = {self.framework.key(v): i for i, v in enumerate(ordered)}
        tensors: dict[str, Sequence[Any]] = {WEIGHTS: ordered}
        for slot in self.model.traits.slots:
            found = (history or {}).get(slot, {})
            tensors.setdefault(slot, [found.get(self.framework.key(v)) for v in ordered])
        if not self.begun:
            self._connect_host(layout, ordered)
            self._start_nccl(ordered)
        self._memory = self.framework.memory(self.model, layout, tensors)
        self.named = dict(list(by_name.items())[: len(named)])
        fields = [self.framework.field(name, v) for name, v in self.named.items()]
        without_copies = [layout_of(fields, self._segments, one) for one in (finder, earlier)]
        self.model.build(layout, self._memory, without_copies)
        self.overlap = None
        if self.active and can_overlap(self.model):
            self.overlap = self.framework.overlap(self.model, self._memory, ordered, self.how)
        register(self)

    def _require_harmless_repeat(self, other: VariablesTraining) -> None:
        """Warn of a tape beside an optimizer; raise ConfigError unless it only repeats a mean."""
        text = (
            "DistributedGradientTape and DistributedOptimizer train the same variables, which "
            "averages their gradients twice. Use one of them."
        )
        is_mean = all(one.how.op == self.framework.hvd.Average for one in (self, other))
        if not (is_mean and self.model.options.limit and other.model.options.limit):
            raise ConfigError(text)
        messages.warn("tape and optimizer", text, where="rank_0", once=True)

    # Parts of a training step; each may be traced into a graph ------------------------------------

    def average(self, gradients: Sequence[Any], variables: Sequence[Any], *rate: Any) -> list[Any]:
        """Average gradients over the node, and also over nodes if the method does so.

        Args:
            gradients: one for each of ``variables``; see ``filled``.
            variables: all variables that are trained, or some of them, in any order; the same ones
                on all ranks of the node.
            rate: the learning rate of the step, if it is known.

        Returns:
            The averaged gradients, in the same order.
        """
        places = [self._places[self.framework.key(v)] for v in variables]
        # Each rank may have them in another order.
        order = sorted(range(len(places)), key=places.__getitem__)
        own = {places[i]: gradients[i] for i in order}
        assert self._memory is not None
        fields, kind = self.model.engine.layout.fields, self.framework.kind
        self.sampler.sparse_bytes = sum(
            fields[place].nbytes for place, one in own.items() if kind(one, self.how) == SPARSE
        )
        packs = self.framework.packs(self._memory, own, self.how) if self.how.routes else []
        own = packed(own, packs)
        how = replace(
            self._named([*own], [variables[i] for i in order]), fields=[*own], packs=packs
        )
        if self.overlap:
            trained = dict(zip(places, variables, strict=True))
            reduce = partial(self.overlap.average, own, trained, how, self._update_rule())
        else:
            reduce = partial(self.framework.average, list(own.values()), how)
        shortcut = None
        if how.routes:
            shortcut = self.framework.shortcut_if(self.model.key, self._may_update_early)
        is_traced = self.framework.tracing()
        # Otherwise a graph calls Python after the average anyway.
        must_end_wait = is_traced and how.process_set is not None and not self._runs_rounds
        with nullcontext() if is_traced else self.average_wait.outside_graph():
            if how.routes or must_end_wait:
                reduced, waited = self._timed([*own.values()], reduce)
            else:
                reduced, waited = reduce(), math.nan
        if must_end_wait:
            self.call_on_host(lambda _: self.average_wait.end_in_graph(), [waited])
        averaged = dict(zip(own, reduced, strict=True))
        if self._changes_method:
            averaged = self._all_reduce_if_chosen(averaged, packs, waited, shortcut)
        elif self._acts_before:
            slots = self._used if self.model.base_method.hooks else (GRADIENTS,)
            given = averaged if GRADIENTS in self._used else {}
            changed = self._run(slots, self._before_step, rate, given)
            averaged = {**averaged, **changed}
        elif not self._runs_rounds and self.model.session.terminator.follows_steps:
            self.framework.run(self._memory, (), self._count_step)
        averaged = unpacked(averaged, packs)
        return [averaged[place] for place in places]

    def filled(
        self, gradients: Sequence[Any], variables: Sequence[Any]
    ) -> tuple[list[Any], list[Any]]:
        """Add zeros for gradients that other ranks of the node have, and this rank does not.

        A gradient that no rank has stays None, so the optimizer does not change its variable. If
        gradients are averaged over all nodes, the gradients of all ranks are compared.

        In a graph, ranks compare their gradients when it is first traced for these variables.

        Args:
            gradients: one for each of ``variables``; None if there is none.
            variables: the variables that the optimizer was called with.

        Returns:
            The gradients and their variables, with those that were added.
        """
        alone = self.how.process_set is None and not self._averages_everywhere
        if alone or self.model.session.world.size == 1:
            return list(gradients), list(variables)
        places = [self._places[self.framework.key(v)] for v in variables]
        given = dict(zip(places, gradients, strict=True))
        mine = [self.framework.kind(given.get(i), self.how) for i in range(len(self._variables))]
        kinds = self._kinds(mine, tuple(sorted(places)))
        for place, kind in enumerate(kinds):
            if kind != ABSENT:
                variable = self._variables[place]
                given[place] = self.framework.of_kind(kind, given.get(place), variable)
        held = {
            **{i: self._variables[i] for i in given},
            **dict(zip(places, variables, strict=True)),
        }
        return list(given.values()), [held[place] for place in given]

    def _kinds(self, mine: list[int], places: tuple[int, ...]) -> list[int]:
        """Whether each gradient is averaged as a dense or a sparse one, or not at all."""
        if not self.framework.tracing():
            if self._averages_everywhere:
                return self._highest(mine)
            return self.framework.highest(mine, self.how)
        if places not in self._traced:
            highest = self._highest(mine)
            # Ranks trace later graphs at different times, and cannot compare them. So only what
            # differed in the first graph is also added in later ones.
            differs = self._differing
            self._traced[places] = [k if i in differs else ABSENT for i, k in enumerate(highest)]
            return highest
        return [max(pair) for pair in zip(mine, self._traced[places], strict=True)]

    def _highest(self, mine: list[int]) -> list[int]:
        """The highest kind of each gradient over the ranks that average it, without Horovod."""
        # Nodes of one rank do not call this, unless gradients are averaged over all nodes.
        current = self.model.session
        # A node that has joined traces its graphs when the others have theirs already.
        late = self.framework.tracing() and current.roster.joins
        ranks = current.world if self._averages_everywhere and not late else current.siblings
        every = ranks.allgather(bytes(mine), "which gradients there are")
        if any(len(theirs) != len(mine) for theirs in every):
            raise OrderError(
                f"rank {current.world.rank} takes a step while another rank is in a different "
                "call, such as the end of an epoch. Give all ranks equally many batches, or call "
                "hvd.join() before any other call that needs all ranks."
            )
        self._in_order = self._in_order or len(set(every)) > 1
        columns = list(zip(*every, strict=True))
        self._differing = {i for i, kinds in enumerate(columns) if len(set(kinds)) > 1}
        return [max(kinds) for kinds in columns]

    def exchange(self, *numbers: Any) -> None:
        """Run the round that is due after the local step.

        Args:
            numbers: the learning rate, and the loss of the step if it is known.
        """
        slots = tuple(slot for slot in self._used if slot != GRADIENTS)
        if self._changes_method:
            self._gossip_or_merge(numbers)
        elif self.active and slots:
            self._run(slots, self._after_step, numbers, {})

    # With method="auto" a graph has both kinds of round, and each step takes one of them ---------

    def _all_reduce_if_chosen(
        self,
        gradients: Mapping[int, Any],
        packs: Sequence[Pack],
        waited: Any,
        shortcut: Shortcut | None,
    ) -> dict[int, Any]:
        """Return the gradients; sparse ones stay so, since a dense table costs its whole size."""
        framework, variables = self.framework, self._variables

        def all_reduce(given: Mapping[int, Any]) -> dict[int, Any]:
            given = unpacked(given, packs)
            dense = {i: framework.of_kind(DENSE, one, variables[i]) for i, one in given.items()}
            means = self._run((GRADIENTS,), self._all_reduce, (), dense)
            if not framework.tracing():
                return means
            kinds = {i: framework.kind(one, self.how) for i, one in given.items()}
            means = {i: framework.of_kind(kinds[i], one, variables[i]) for i, one in means.items()}
            return packed(means, packs)

        def reduced(given: Mapping[int, Any]) -> dict[int, Any]:
            trace = partial(all_reduce, given)
            return framework.run_if(self._needs_gradients, trace, given, [waited])

        return shortcut(gradients, reduced) if shortcut else reduced(gradients)

    def _may_update_early(self) -> bool:
        """Return whether each variable may be updated as soon as Horovod has averaged its gradient.

        The step's empty round then runs beside the updates, so it must not touch the weights. It
        may do so after a step of another kind, and to finish another optimizer's round.
        """
        is_busy = any(other.active and other.model.engine.in_flight for other in self._others)
        return self.model.uses_host and self._was_by_host and not is_busy

    def _needs_gradients(self, waited: float) -> bool:
        """Return whether this library all-reduces them; if Horovod has, run the empty round now."""
        model = self.model
        self.average_wait.end_in_graph()
        self._has_all_reduced = model.method.needs.replicated
        self._was_by_host = model.host.current is not None
        if not self._was_by_host:
            return self._has_all_reduced
        if not math.isnan(waited):
            model.tuner.timer.waited_for_host(max(0.0, waited))
            model.engine.record.mark("reduce", at=time.monotonic() - max(0.0, waited))
        if self.overlap:
            self.overlap.source.is_following = False
        self._all_reduce()
        return False

    def _all_reduce(self) -> None:
        self._before_step()
        self.model.after_step()  # Nothing follows the step, which is sure to come.

    def _gossip_or_merge(self, numbers: Sequence[Any]) -> None:
        assert self._memory is not None
        if (optimizer := self.optimizer()) is None:  # A tape never gossips.
            return
        framework, variables = self.framework, [*self._variables]
        variables += optimizer._state_to_merge().variables
        gossip = partial(framework.run, self._memory, (WEIGHTS,), self._after_step, numbers)

        def gossip_and_repair() -> dict[int, Any]:
            if not self.model.options.limit:
                framework.run_if(lambda: not self._has_all_reduced, gossip, {})
            framework.call_if(partial(is_repair_due, self.model), self._repair, variables)
            return {}

        framework.run_if_foreseen(self.model.key, self._may_gossip_or_merge, gossip_and_repair)

    def _may_gossip_or_merge(self) -> bool:
        """Return whether anything may follow the update; the step's round may be still to come."""
        model = self.model
        number, may_vote_in = model.engine.reductions, model.engine.replicas.may_vote_in
        is_near_vote = may_vote_in(number) or may_vote_in(number + 1)
        return not model.uses_host or is_near_vote or is_repair_due(model)

    def _repair(self) -> None:
        repair_replicas(self.model, self.optimizer()._state_to_merge(), self.sampler)

    def call_on_host(self, action: Action, numbers: Sequence[Any]) -> None:
        """Call a function with the values of these scalar tensors, in every run of the step."""
        assert self._memory is not None
        self.framework.run(self._memory, (), action, numbers)

    @property
    def _changes_method(self) -> bool:
        return self.active and self.model.options.is_auto_method

    # The calls of a step --------------------------------------------------------------------------

    def _run(
        self,
        slots: Sequence[str],
        action: Action,
        numbers: Sequence[Any],
        gradients: Mapping[int, Any],
    ) -> dict[int, Any]:
        assert self._memory is not None
        if self.overlap:  # Its methods use one slot.
            return self.overlap.run(action, numbers, gradients)
        return self.framework.run(self._memory, slots, action, numbers, gradients)

    def _update_rule(self) -> UpdateRule | None:
        optimizer = self.optimizer()
        return None if optimizer is None else optimizer._update_rule()

    def _named(self, places: Sequence[int], variables: Sequence[Any]) -> NodeAverage:
        """Return ``how`` with the operations' names and the groups for these variables."""
        names = tuple(self._labels[place] for place in places)
        weight = sample_weight_of(self.model.session).constant(traced=self.framework.tracing())
        ranks = self.model.host.all_ranks or self.how.process_set
        in_order = self._in_order or (self.framework.is_deterministic() and avoids_fusion(ranks))
        how = replace(self.how, names=names, in_order=in_order, weight=weight)
        if isinstance(self.how.groups, int):
            return how
        place = {self.framework.key(v): i for i, v in enumerate(variables)}
        groups = (tuple(place[k] for k in group if k in place) for group in self.how.groups)
        return replace(how, groups=tuple(group for group in groups if group))

    def _before_step(self, *rate: float) -> None:
        started = time.monotonic()
        self.average_wait.end_in_graph()
        self._finish_others()
        self._learn(*rate)
        self._reduced()
        self.model.before_step()
        if self._used == (GRADIENTS,) and self.model.engine.timing == "awc":
            self.model.after_step()  # Nothing follows the step, which is sure to come.
        elif self._used == (GRADIENTS,):
            self.model.observe_step()
        self.seconds += time.monotonic() - started

    def _reduced(self) -> None:
        if self.framework.is_deterministic():
            self.model.factory.keep_first_choice()
        if self.owner == "tape":
            unused = self.model.unused
            if self._steps_at_reduction == unused.steps:
                unused.count()
            self._steps_at_reduction = unused.steps
        self.model.reduced()
        self._count_step()

    def _finish_others(self) -> None:
        """Drain other optimizers of the same variables, so that no round is applied twice."""
        busy = [other for other in self._others if other.active and other.model.engine.in_flight]
        for other in busy:
            other.model.drain()
        if busy:
            assert self._memory is not None
            self.framework.read_again(self._memory)

    def _after_step(self, *numbers: float) -> None:
        started = time.monotonic()
        self.average_wait.end_in_graph()
        self._finish_others()
        self._learn(*numbers)
        if not self._acts_before:
            self._reduced()
            self.model.engine.place_arrays()
        self.model.after_step()
        self.seconds += time.monotonic() - started

    def _count_step(self) -> None:
        """Count a step for the stop after SIGTERM; every reduction counts as one."""
        iterations.reduced(self.model)
        iterations.stepped(self.model, on_loop_thread=False)

    def _learn(self, rate: float | None = None, loss: float | None = None) -> None:
        if rate is not None:
            self.model.engine.learn(float(rate))
        if loss is not None:
            self.model.engine.loss = float(loss)

    @property
    def _acts_before(self) -> bool:
        """Whether the method does something between the backward pass and the local step."""
        return self.active and (bool(self.model.base_method.hooks) or GRADIENTS in self._used)

    @property
    def _runs_rounds(self) -> bool:
        """Whether a step calls back into Python by itself, even from a graph."""
        return self.active and bool(self._used)

    @property
    def _averages_everywhere(self) -> bool:
        """Whether gradients are averaged over all nodes, so that all need the same ones."""
        return self._changes_method or (self.active and GRADIENTS in self._used)

    @property
    def _used(self) -> tuple[str, ...]:
        """The names of the arrays that the method's rounds read or write."""
        return tuple(dict.fromkeys((*self.model.base_method.writes, *self.model.base_method.reads)))


def _why_no_mean(training: Callable[[], VariablesTraining | None]) -> str:
    optimizer = alive.optimizer() if (alive := training()) else None
    if optimizer is None:
        return "a gradient tape cannot reach the optimizer's state, which gossip would leave apart"
    return str(optimizer._state_to_merge().why_no_merge())


def _sample(variable: Any) -> bytes:
    values = variable.numpy().reshape(-1)
    return bytes(values[sampled(values.size)].tobytes())


def trainings(adapters: Iterable[Adapter]) -> list[VariablesTraining]:
    """Return the adapters of Keras and TensorFlow among these."""
    return [adapter for adapter in adapters if isinstance(adapter, VariablesTraining)]


def constrain(variables: Iterable[Any]) -> None:
    """Apply the constraints of variables of Keras or TensorFlow again.

    One with a ``rate`` below 1 only moves towards its bounds, and would move twice in a step.
    """
    for variable in variables:
        constraint = getattr(variable, "constraint", None)
        if constraint is not None and getattr(constraint, "rate", 1) == 1:
            variable.assign(constraint(variable))

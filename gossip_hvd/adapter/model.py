"""Turns the events of one model's training steps into rounds, for all frameworks.

An adapter reports the events of a step: ``ready``, ``reduced``, ``before_step``, ``after_step``.
The engine says what follows from each, and ``Model.run`` waits until that is done.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple, cast

from gossip_hvd import messages
from gossip_hvd.adapter.broadcasts import Broadcasts
from gossip_hvd.adapter.checks.one_model import MergedWeights, forget_merges
from gossip_hvd.adapter.effects import Arguments
from gossip_hvd.adapter.engine_factory import EngineFactory
from gossip_hvd.adapter.first_meeting import FirstMeeting, is_broadcast_announced
from gossip_hvd.adapter.host_reduction import HostReduction, ring_bytes
from gossip_hvd.adapter.operation_runner import OperationRunner
from gossip_hvd.adapter.options import DEFAULT, EngineOptions
from gossip_hvd.adapter.skipped_steps import SkippedSteps
from gossip_hvd.adapter.traits import ModelTraits
from gossip_hvd.adapter.unused_gradients import UnusedGradients
from gossip_hvd.advice import name_of
from gossip_hvd.auto.sampling.sampler import StepSampler
from gossip_hvd.auto.tuner import Tuner, tuner_of
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.flights.backward import Source
from gossip_hvd.engine.progress import Operation, Steps
from gossip_hvd.engine.saving.state import begin_at
from gossip_hvd.errors import BrokenOffError, ConfigError
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.job.context import Session
from gossip_hvd.job.session import shut_down_first_at_exit
from gossip_hvd.methods import AllReduce, Method
from gossip_hvd.methods.recipes import BASELINE
from gossip_hvd.observe.account import HOST, NODE, ROUNDS
from gossip_hvd.transport.recorder import Recorder

_counter = itertools.count()

START_CHECK = "start check"
"""In ``Model.at_next_reduction``: compares the round at which the machines begin. A training loop
or a restore removes it, after it has made sure that they begin alike."""

WITHOUT_STEP = 32
"""Rounds without a step after which it is said that weights only change in steps."""


class Callbacks(NamedTuple):
    """All that a model asks of its adapter; they must not keep the adapter alive.

    Attributes:
        step_is_over: whether the last gradients can get no step any more.
        keeps_weights: whether rounds must leave the weights as they are until the next step.
        before_rounds, after_rounds: called around every operation of the engine.
        allows_background_round: whether another thread may run the round of a skipped step now;
            None if the framework skips no steps.
    """

    step_is_over: Callable[[], bool | None] = lambda: True
    keeps_weights: Callable[[], bool | None] = lambda: False
    before_rounds: Callable[[], None] = lambda: None
    after_rounds: Callable[[], None] = lambda: None
    allows_background_round: Callable[[], bool | None] | None = None


class Model:
    """Turns the events of one model's steps into rounds. All ranks must create it together.

    Args:
        current: the running session.
        method: becomes ``base_method``.
        options: how the engine runs the method.
        arguments: what else the program has given, such as Horovod's arguments.
        callbacks: of the adapter.
        merging: the call that averages the replicas, which warnings advise.
        sharded: whether each rank of a node holds another part of the model.
        steps_later: whether the weights are updated after the round, as with a gradient tape.

    Attributes:
        base_method: the method that the program has named, or else the gossip that the job may
            choose. It tells what an adapter must be ready for.
        number: counts the models of this process.
        key: prefix of operations' names; equal on all ranks, and different for every model.
        delegated: whether Horovod itself averages the gradients of all ranks, and no round runs.
        spans_all_ranks: whether every reduction is one of Horovod over all ranks, which its
            ``join`` serves.
        traits: what its method and options may ever do.
        factory: builds its engines, and limits what they may choose.
        runner: waits for the engine's operations.
        host: says which reductions the host library makes over all ranks.
        unused: keeps gradients exact if the script computes with them.
        at_next_reduction: functions by name, each of which is called once and may raise.
        last_merge: the weights after it, which the end of the job compares; else None.
        first_meeting: lets a broadcast take the first round back.
        skipped: rounds that have run without a step since the last step.
        had_empty_round: whether the last reduction was the host library's, and its round was only
            counted; see ``Engine.count_empty_round``.
        ended: whether its job has been shut down.
        earlier_layouts: those in which earlier releases have saved the engine's parameters.
    """

    _built: Engine | None = None
    _skipped_steps: SkippedSteps | None = None
    last_merge: MergedWeights | None = None
    had_empty_round = ended = False
    earlier_layouts: Sequence[Layout] = ()

    def __init__(
        self,
        current: Session,
        method: Method,
        options: EngineOptions,
        arguments: Arguments,
        callbacks: Callbacks,
        *,
        merging: str,
        sharded: bool = False,
        steps_later: bool = False,
    ) -> None:
        self.session, self.base_method, self.options = current, method, options
        self.callbacks, self.sharded, self.steps_later = callbacks, sharded, steps_later
        self.number, self.skipped = next(_counter), 0
        self.delegated = current.delegates(method)
        is_one_node = current.scope == "world" and current.roster.stays_alone
        self.spans_all_ranks = self.delegated or is_one_node
        self._weight = sample_weight_of(current)
        self.key = f"gossip_hvd.{self.number}"
        self._record = Recorder(key=self.key)
        self.runner = OperationRunner(current.world.rank, self.key, self._record)
        self.traits = ModelTraits(current, method, options, steps_later=steps_later)
        self.host, self._compression = HostReduction(), arguments.compression
        self.factory = EngineFactory(
            current,
            method,
            options,
            arguments,
            self._record,
            self.host.library,
            sharded=sharded,
            corrected_model=self.number if self.traits.corrects_lr else None,
        )
        may_round = options.limit == DEFAULT and not (options.pinned or current.roster.stays_alone)
        self.unused = UnusedGradients(self.factory.evidence, is_on=may_round)
        self.merging, self._broadcasts = merging, current.service(Broadcasts)
        self.at_next_reduction: dict[str, Callable[[Model], None]] = {}
        self.first_meeting = FirstMeeting(keeps=current.world.rank == 0, steps_later=steps_later)
        shut_down_first_at_exit()
        current.watch.activity.add_recorder(self._record)
        if current.observation is not None:
            current.observation.hear(self._record)

    @property
    def engine(self) -> Engine:
        """Runs the rounds; ``build`` makes it. Waits while a background thread uses it."""
        if self._built is None:
            raise AttributeError(
                "optimizer.gossip has no variables yet: they come with the first step. To resume "
                "before it, call optimizer.build(model.trainable_variables), then load_state_dict "
                "or begin_at."
            )
        if self._skipped_steps is not None and self._skipped_steps.engaged:
            self._skipped_steps.reclaim()
        return self._built

    @property
    def tuner(self) -> Tuner:
        """Times the engine's rounds, and chooses what the program has left open."""
        return tuner_of(self.engine)

    @property
    def counters(self) -> tuple[int, int]:
        """The number of the next round, and the bytes sent to other nodes; for any thread."""
        return 0 if self._built is None else self._built.number, self._record.bytes_sent

    def reclaim(self) -> None:
        """Wait while a background thread runs the round of a skipped step."""
        if self._skipped_steps is not None and self._skipped_steps.engaged:
            self._skipped_steps.reclaim()

    @property
    def broken(self) -> bool:
        """Whether a round has failed half-way, so that no other round can run."""
        return self.runner.error is not None

    @property
    def method(self) -> Method:
        """The method that runs now."""
        if not self.options.is_auto_method:
            return self.base_method
        return AllReduce() if self._built is None else self._built.method

    @property
    def is_out_of_data(self) -> bool:
        """Whether this rank only follows the steps of others; see ``out_of_data``."""
        return self.engine.tuner.is_out_of_data

    @property
    def uses_host(self) -> bool:
        """Whether the host library averages the next gradients over all ranks, for ``"auto"``."""
        return self.host.chosen(self.method) is not None

    def cannot_correct_lr(self, optimizer: str, cause: str) -> None:
        """Warn that ``lr_correction`` has no effect with the optimizer of this name."""
        if self.traits.corrects_lr:
            self.object_to_gossip(
                "lr_correction without effect",
                f"it cannot correct the learning rate of {optimizer}: {cause!s:.200}",
                f"lr_correction has no effect with {optimizer}, since {cause!s:.200}. If "
                "it divides by the gradient's size, as Adam does, its steps are up to "
                f"{len(self.session.cluster.nodes) ** 0.5:.1f} times shorter than with Horovod.",
            )

    def object_to_gossip(self, topic: str, cause: str, text: str, *, once: bool = False) -> None:
        """Forbid ``method="auto"`` to gossip, for this cause; warn other methods by the text."""
        if self.options.is_auto_method:
            self.factory.evidence.forbid_gossip(cause)
        else:
            messages.warn(topic, text, where="rank_0", once=once)

    def gradient_scale(self, *, summed: bool) -> float:
        """Return the factor for the node's gradient, which is its ranks' mean or their sum."""
        cluster = self.session.cluster
        if self.delegated or self.uses_host:
            return 1.0
        # A sum counts ranks by itself, and every method takes the mean over nodes.
        of_sum = len(cluster.nodes) if self.base_method.needs.exchanges else 1.0
        if cluster.shares and not self.method.needs.replicated:  # Rounds weigh the sites.
            return of_sum / cluster.gradient_scale(self.session.node) if summed else 1.0
        return of_sum if summed else cluster.gradient_scale(self.session.node)

    def scale_changes(self, *, summed: bool) -> bool:
        """Return whether ``gradient_scale`` may change during the job."""
        cluster = self.session.cluster
        follows_method = self.options.is_auto_method and bool(cluster.shares)
        follows_host = bool(self.host.library()) and (summed or len({*cluster.node_sizes}) > 1)
        return follows_method or follows_host or self.session.roster.scale_changes(summed=summed)

    def build(
        self,
        layout: Layout,
        memory: Memory,
        earlier_layouts: Sequence[Layout] = (),
        state: Mapping[str, Any] | None = None,
        *,
        overlaps: bool = False,
    ) -> None:
        """Make the engine, or a new one for other parameters or for a saved state.

        ``overlaps`` tells whether the adapter could send gossip during backward.
        """
        build = partial(self.factory.build, layout, memory, overlaps=overlaps)
        self.factory.limit_choice(layout)
        if state is not None:  # If it is refused, the old engine stays.
            self.session.recovery.agreed_state(state, build(may_poll=False), earlier_layouts)
            self.run(self.engine.discard())
        self.had_empty_round = False
        before = None if self._built is None else self.engine
        if before is not None:
            before.close()
        self._built = build(before)
        self.earlier_layouts = earlier_layouts
        if self.options.is_auto_method and not self.steps_later:  # A tape has no state to merge.
            self.engine.replicas.watch(
                is_broadcast_announced,
                may_differ=self.session.replicas.apart,
                ends_every_step=self.callbacks.allows_background_round is None,
                compares=self.options.limit != BASELINE,
            )
        if self.sharded or (before is not None and before.number):
            self.first_meeting.forget()
        if before is not None:
            self.engine.resume(before)
            return
        self.host.follow(self.method)
        if self.callbacks.allows_background_round is not None:
            self._skipped_steps = SkippedSteps(self, self.callbacks.allows_background_round)
        if not (self.session.world.rank or self.engine.alone):
            self.factory.warn_of_options(layout, delegated=self.delegated)

    # The events of a step, in their order ------------------------------------------------------

    def ready(self, fields: Iterable[int], source: Source) -> None:
        """The node has averaged the gradients of these fields, while backward goes on."""
        if not (self.delegated or self.ended):
            self.runner.call_if_idle(lambda: self.engine.ready(fields, source))

    def end_of_backward(self) -> None:
        """No more fields will be ``ready``."""
        if not (self.delegated or self.ended):
            self.runner.call_if_idle(self.engine.end_of_backward)

    def reduced(self) -> None:
        """The node has averaged its gradients: one more round is pending."""
        if self._record.heard is not None:
            self._observe_reduction()
        self._weight.require_same_batch()
        forget_merges()  # The replicas may differ again, and no broadcast can be undone.
        self._broadcasts.replaced_by = None
        if status := self.session.status:
            status.count_step(self.number)
        while self.at_next_reduction:
            self.at_next_reduction.pop(next(iter(self.at_next_reduction)))(self)
        engine, host = self.engine, self.host
        if self.delegated or engine.alone:
            engine.membership.reduced_alone()
            return
        if self.run_overdue():
            self.count_step()
        host.count_bytes(engine, compresses=self._compression == "fp16")
        by_host = host.current is not None
        is_plain = by_host and self.runner.is_idle and not self.ended and self._record.heard is None
        self.had_empty_round = is_plain and engine.count_empty_round()
        if not self.had_empty_round:
            shares, data_rank = self._weight.shares, self.session.roster.data_rank_of
            engine.samples_of = (lambda rank: shares[data_rank(rank)]) if shares else None
            steps = engine.reduced(by_host=by_host, needs_exact=self.unused.needs_exact)
            if steps is not None:
                if engine.weights_pending:
                    self._keep_weights()
                self.run(steps)
        if (device := engine.device) is not None:
            device.reduced()
        host.follow(self.method)

    def _observe_reduction(self) -> None:
        """Tell an observer what the reduction that has just ended was, and Horovod's bytes."""
        current = self.session
        nodes, ranks = len(current.cluster.nodes), len(current.node_ranks)
        kind = NODE if ranks > 1 else ROUNDS
        if nodes > 1 and (self.delegated or self.host.current is not None):
            kind = HOST
        self._record.mark("reduced", about=kind)
        if self.delegated:
            sent = ring_bytes(self.engine.layout, nodes, ranks, fp16=self._compression == "fp16")
            self._record.mark("host", about=sent)

    def note_gradients(self, *, are_finite: bool) -> None:
        """A range check of the host library's reduction has found this on all ranks."""
        self.engine.not_finite.note(self.engine.reductions, is_finite=are_finite)

    def vote_on_gradients(
        self, number: int, find_flags: Callable[[], Array], *, has_read: bool
    ) -> Array | None:
        """Return what ``FiniteVote.run`` has found; None if this step has no vote."""
        vote = self.engine.finite_vote
        vote.reads.here = has_read
        if not vote.is_due(number):
            return None
        self.runner.run(self.engine, vote.run(number, find_flags))
        return vote.found

    def before_step(self, *, closure: bool = False) -> None:
        """The optimizer is about to step: rounds since its last step change the weights now.

        If the step first computes gradients in a ``closure``, ``Engine.before_update`` must follow.
        """
        if self.delegated:
            return
        self.skipped = 0
        if self.had_empty_round and not closure:
            self.engine.count_step()
            return
        if self.engine.defers:
            with self.first_meeting.mixing(self.engine, of_step=True):
                self.engine.commit()
        if not self.engine.alone:
            self.engine.before_step(closure=closure)

    def after_step(self) -> None:
        """The optimizer has stepped: the rounds that are due run now."""
        if self.had_empty_round and not self.engine.in_step:
            return
        with self.first_meeting.mixing(self.engine, of_step=True):
            self.run(self.engine.after_step())
        self.first_meeting.stepped()
        self.observe_step()

    def observe_step(self, *, is_skipped: bool = False) -> None:
        """Tell an observer that the step of the last reduction has ended; repeats do not count."""
        if (observation := self.session.observation) is not None:
            self._record.mark("stepped", number=self.engine.number, about=is_skipped)
            observation.ran(self.engine)

    @contextmanager
    def out_of_data(self) -> Iterator[None]:
        """Keep the job's method, and put off a merge, while this rank only follows the others."""
        tuner = self.engine.tuner
        tuner.is_out_of_data = True
        try:
            yield
        finally:
            tuner.is_out_of_data = False

    def replaced(self) -> None:
        """The program has set other weights: exchanges under way are not applied."""
        self.engine.replaced()

    def standing(self) -> tuple[bool, float] | None:
        """Return ``Engine.edited`` and the origin of the method's state, if edits are tracked."""
        if self.engine.edits is None:
            return None
        self.run(iter(()))  # The adapter may know of a load.
        return self.engine.edited, self.engine.edits.origins[0]

    def after_broadcast(self) -> None:
        """This rank has another rank's weights now; see ``Engine.before_broadcast``."""

        def steps() -> Steps:
            self.engine.after_broadcast()
            yield from ()

        self.run(steps())  # The adapter notes the weights, as after any round.

    def count_step(self) -> None:
        """Count a whole step, also a skipped one as other nodes do; a SIGTERM ends the job here."""
        self.session.terminator.stepped()

    # Between two steps -------------------------------------------------------------------------

    def run_overdue(self, *, surely_skipped: bool = False) -> bool:
        """Run the round of a step that the program has skipped; returns whether one ran."""
        if self.runner.aside:
            self.run(iter(()))
        elif self.had_empty_round and not (self.engine.lr_correction or self.engine.in_step):
            return False
        if not (surely_skipped or self.callbacks.step_is_over()):
            return False
        if not self.engine.overdue:
            self._end_skipped_steps()
            return False
        with self._skipped_step():
            self._keep_weights()
            self.skipped += 1
            self.run(self.engine.after_step())
        self.observe_step(is_skipped=True)
        if self.skipped == WITHOUT_STEP and self.engine.defers:
            messages.warn(
                "reductions without a step",
                f"rank {self.session.world.rank}: {WITHOUT_STEP} gradient reductions and no "
                "optimizer.step(): what other nodes have sent waits for the next step, which "
                "changes the weights. If another optimizer steps with these gradients, as in "
                'ZeRO, gossip averages them within a node only; recipe="accurate" in place of your '
                "method averages them over all ranks.",
            )
        return True

    def _end_skipped_steps(self) -> None:
        """Tell ``lr_correction`` of a skipped step whose round is not due; peers wait for that."""
        correction = self.engine.lr_correction
        if correction and correction.lags and not (self.broken or self.ended):
            steps = self.engine.membership.guard(correction.end_steps(), lambda: iter(()))
            self.runner.wait_for(Operation(steps))

    def overdue_aside(self) -> AbstractContextManager[None]:
        """Within it, the round of a skipped step runs while this rank waits for other things.

        A rank in ``join`` cannot know whether others run it before their next reduction or after.
        """
        if self.broken or self.runner.interrupted or not self.engine.overdue:
            return nullcontext()
        self.count_step()
        self._keep_weights()
        return self.runner.run_aside(self.engine.after_step())

    def run_pending(self) -> None:
        """Run all due rounds before this rank waits for all ranks, since some may wait for them."""
        if not self.broken and self.engine.pending:
            with self._skipped_step():
                self._keep_weights()
                self.run(self.engine.run_pending())

    def drain(self) -> None:
        """Run all rounds that are pending, and apply those in flight; all ranks must call."""
        if not self.ended:
            with self.first_meeting.mixing(self.engine, of_step=False):
                self.run(self.engine.drain())

    def begin_at(self, number: int) -> None:
        """Go on with this round and a new state of the method; all nodes have equal weights."""
        self.run(self.engine.discard())
        begin_at(self.engine, number)
        self.engine.replicas.suspect()
        self.session.replicas.mark_equal()

    def meet_new_nodes(self) -> None:
        """Begin to train with nodes that have just joined; all ranks must call, at a commit."""
        self.run(self.engine.membership.average_with_new_nodes())

    def close(self) -> None:
        """Stop the engine, because the job ends; later rounds are refused."""
        self.engine.close()
        self.ended = True

    def break_off(self, why: str) -> None:
        """Raise BrokenOffError now and in every later round: the weights fit no other node's."""
        self.runner.fail(BrokenOffError(why))
        self.run(iter(()))

    def _skipped_step(self) -> AbstractContextManager[None]:
        """Return ``Device.skipped_step`` if a GPU has to run the round of one."""
        device = self.engine.device
        if device is not None and self.engine.overdue and self.callbacks.keeps_weights():
            return device.skipped_step()
        return nullcontext()

    def _keep_weights(self) -> None:
        if self.callbacks.keeps_weights():
            self.engine.defer()

    # Waiting for the engine's operations --------------------------------------------------------

    def run(self, steps: Steps) -> None:
        """Run an operation to its end, after one that was interrupted.

        Raises:
            BrokenOffError: if an earlier round has failed half-way.
            ConfigError: if the job has ended.
        """
        if self.ended and not self.engine.alone:
            raise ConfigError(
                f"this optimizer was wrapped in a job that {name_of('hvd.shutdown')}() has ended, "
                f"so it reaches no other node: call {name_of('DistributedOptimizer')} again after "
                f"{name_of('hvd.init')}()."
            )
        self.reclaim()
        self.callbacks.before_rounds()
        engine, current = self.engine, self.session
        number = engine.number
        self.runner.run(engine, steps)
        if current.observation is not None:
            current.observation.ran(engine)
        if engine.number > number and self.method.needs.drifts:
            current.replicas.mark_apart(self.merging)
        self.callbacks.after_rounds()


def model_of(sampler: StepSampler) -> Model | None:
    """Return the model whose steps a sampler counts; None once the program has dropped it."""
    return cast("Model | None", sampler.model())

"""Gives what a framework reads of a model's steps to the subscribers that want it.

A framework reports each event, asks whether some ``Values`` are wanted, and reads them within
``with sampler.reading(...)``. An error of a subscriber removes that subscriber. An error of reading
removes those that need these values. Neither ends the job.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import IntEnum, auto
from operator import methodcaller
from typing import Any

from gossip_hvd import messages
from gossip_hvd.auto.findings import Finding
from gossip_hvd.auto.sampling.hyperparameters import Reading
from gossip_hvd.auto.sampling.sampled_model import SampledModel
from gossip_hvd.auto.sampling.samples import (
    JobSample,
    Probe,
    Sample,
    TableGradient,
    is_sampled,
    spacing_for,
)
from gossip_hvd.auto.tuner import tuner_of
from gossip_hvd.engine.engine import Engine
from gossip_hvd.methods.host_allreduce import HostAllReduce

PERIOD = 32
"""A sampler that rests still reports the last of every so many rounds."""


class Values(IntEnum):
    """What a framework reads only if a subscriber wants it."""

    WEIGHTS = auto()
    HYPERPARAMETERS = auto()
    STEP = auto()
    TABLES = auto()


class Subscriber:
    """Hears the events of one model's steps; it must not keep the model or its optimizer alive.

    Attributes:
        topic: its name, which is also the kind of its messages to other ranks.
        reads: the values that the framework must read for it, whenever ``is_due`` says so.
        guards_gossip: whether ``method="auto"`` needs it to gossip, even if the checks are off.
        is_undecided: whether it needs samples of the next steps of all-reduce for a verdict.
        may_rest: whether it can do without the steps in which the sampler ``is_resting``.
    """

    topic = ""
    guards_gossip = is_undecided = may_rest = False
    reads: Values | None = None

    def __init__(self, sampler: StepSampler) -> None:
        self.sampler = sampler

    def start(self) -> bool:
        """Set up its state, and return whether it has anything to do on this rank."""
        return True

    def is_due(self) -> bool:
        """Return whether it wants its values in the step that is under way."""
        return True

    def send(self, ranks: Iterable[int], **content: Any) -> None:
        """Send a message to its ``on_message`` on these ranks, if they count steps alike."""
        self.sampler.send(ranks, self.topic, era=self.sampler.era, **content)

    def on_reduction(self) -> None:
        """The node has averaged its gradients."""

    def on_weights(self, sample: Sample) -> None:
        """These are the weights at this reduction, before any step or round."""

    def on_added_weights(self, sample: Sample) -> None:
        """These weights are trained from this reduction on, and were not before."""

    def on_tables(self, tables: Sequence[TableGradient]) -> None:
        """These are the gradients of all tables."""

    def on_step_call(self) -> None:
        """Under PyTorch: the program calls ``step``, which may still have to reduce gradients."""

    def on_step(self, reading: Reading | None) -> None:
        """The optimizer steps. A gradient tape reports the same step once more."""

    def on_sample(self, probe: Probe) -> None:
        """This is the sample of the step that this rank has just taken."""

    def on_job_sample(self, sample: JobSample) -> None:
        """On rank 0: all nodes have sent their sample of one step."""

    def on_message(self, sender: int, message: Mapping[str, Any]) -> None:
        """The subscriber with the same topic on this world rank has sent a message."""

    def on_join(self) -> None:
        """All ranks have left ``join``, and count their reductions from 0 again."""

    def on_error(self, error: Exception) -> None:
        """It has been removed because of this error."""
        messages.detail(f"{self.topic!r} is observed no more, because of {error!r}")


class StepSampler:
    """Counts one model's steps on this rank, and keeps its subscribers; it holds no model.

    Attributes:
        exchanges: whether the model's rounds reach other nodes.
        gossips: whether these nodes have weights of their own.
        chooses_method: whether the job changes between all-reduce and gossip by itself.
        enabled: whether there are other ranks that should train alike.
        count: gradient reductions so far, which all ranks make, also if one skips a step.
            It begins at 0 again after ``join``.
        total: the same, but it goes on after ``join``.
        rounds: the engine's count at the last reduction, which a node that joins takes over.
        steps: of the optimizer so far.
        era: how often ranks have left ``join``, and the engine's count at the first reduction
            since. A node that has joined later has another, so its counts cannot be compared.
        all_reduces: whether a job that chooses its method had an all-reduce at the last reduction.
        may_have_averaged: whether it had one then, or at the reduction before. Keras may count
            after the round, and then sees a change one step early.
        hides_own_gradient: whether that all-reduce was the host library's, which leaves no node's
            own gradient to be read.
        reductions_in_step: since the end of the last ``stepping``.
        is_resting: whether the host library's steps are so short that most subscribers hear only
            the reductions for which ``is_sampled`` is true, the last of each ``PERIOD``, and those
            that follow another without a step.
        is_timed: whether a subscriber times the next steps, so that they are all heard.
        has_finding: whether the tuner has been given a reason not to gossip.
        errors: by topic, the errors that have removed subscribers.
        read_weights: returns a sample of the weights as they are now; the framework sets it.
        sparse_bytes: of the weights whose gradients are sparse; the framework sets it.
    """

    def __init__(self, model: SampledModel) -> None:
        session, needs = model.session, model.base_method.needs
        assert session.reports is not None
        self.session, self.method, self.number = session, model.base_method, model.number
        self.model, self._reports = weakref.ref(model), session.reports
        self.exchanges = needs.exchanges and not (model.delegated or session.roster.stays_alone)
        self.gossips, self.is_sharded = self.exchanges and not needs.replicated, model.sharded
        self.enabled = self.exchanges or model.delegated or len(session.node_ranks) > 1
        self.count, self.steps, self.era = 0, 0, [0, 0]
        self.chooses_method = self.exchanges and model.options.is_auto_method
        self._is_limited = bool(model.options.limit)
        self.total = self.rounds = self.reductions_in_step = self.sparse_bytes = 0
        self.all_reduces = self.may_have_averaged = self.chooses_method
        self.hides_own_gradient = self.has_finding = self.is_resting = self.is_timed = False
        self.errors: dict[str, Exception] = {}
        self.read_weights: Callable[[], Sample | None] = lambda: None
        self._subscribers: tuple[Subscriber, ...] = ()
        self._audiences: dict[tuple[str | Values | None, bool], list[Subscriber]] = {}
        self._reports.listen(self.number, self)

    @property
    def engine(self) -> Engine | None:
        """The model's engine; None once the program has dropped the model."""
        model = self.model()
        return model.engine if model else None

    @property
    def is_out_of_data(self) -> bool:
        """Whether this rank only follows the steps of others, so that its weights say nothing."""
        model = self.model()
        return model is not None and model.engine.tuner.is_out_of_data

    @property
    def weight_spacing(self) -> int:
        """How many times less often all weights are read; see ``spacing_for``.

        It is 1 for rounds of this library, which read whole tables anyway.
        """
        model = self.model()
        if not self.sparse_bytes or model is None or (self.exchanges and not model.uses_host):
            return 1
        return spacing_for(self.sparse_bytes, model.engine.layout.nbytes)

    @property
    def undecided(self) -> list[Subscriber]:
        """The subscribers that need the next steps of all-reduce for a verdict."""
        return [subscriber for subscriber in self._subscribers if subscriber.is_undecided]

    @property
    def rank(self) -> int:
        """This rank's number among those that exchange messages."""
        return self._reports.rank

    @property
    def speaks_for_node(self) -> bool:
        """Whether this is the first rank of its node, which samples the node's steps."""
        return self.session.world.rank == self.session.node_ranks[0]

    def subscribe(self, subscriber: Subscriber) -> None:
        """Add a subscriber if it has anything to do; they hear events in this order."""
        if subscriber.guards_gossip and self._is_limited:
            return
        try:
            if subscriber.start():
                self._subscribers += (subscriber,)
                self._audiences.clear()
        except Exception as error:
            self.unsubscribe(subscriber, error)

    def unsubscribe(self, subscriber: Subscriber, error: Exception | None = None) -> None:
        """Remove a subscriber that is done, or has failed."""
        self._subscribers = tuple(one for one in self._subscribers if one is not subscriber)
        self._audiences.clear()
        if error is not None:
            self.errors[subscriber.topic] = error.with_traceback(None)  # Frames hold the model.
            subscriber.on_error(error)
            if subscriber.guards_gossip and self.chooses_method and (model := self.model()):
                reason = f"its check {subscriber.topic!r} has failed with {error!r:.200}"
                model.factory.evidence.forbid_gossip(reason)
                self.has_finding = True

    def forbid_gossip(self, finding: Finding) -> bool:
        """Offer a finding to the tuner; return whether it remedies that."""
        engine = self.engine
        is_taken = engine is not None and tuner_of(engine).take_finding(finding)
        self.has_finding = self.has_finding or is_taken
        return is_taken

    def publish(
        self, event: Callable[[Subscriber], Any], of: str | Values | None = None
    ) -> list[Any]:
        """Call a function with each subscriber, and return the results.

        Args:
            event: the function.
            of: only those that want these values now, or that override the method of this name.
        """
        results, are_values = [], isinstance(of, Values)
        for subscriber in self._subscribers if of is None else self._audience(of):
            try:
                if not are_values or subscriber.is_due():
                    results.append(event(subscriber))
            except Exception as error:
                self.unsubscribe(subscriber, error)
        return results

    def _audience(self, of: str | Values | None) -> list[Subscriber]:
        """Return the subscribers that read these values, any tensors, or override this method."""
        if (found := self._audiences.get((of, self.is_resting))) is None:
            awake = [one for one in self._subscribers if not (one.may_rest and self.is_resting)]
            if isinstance(of, Values):
                found = [one for one in awake if one.reads is of]
            elif of is None:
                found = [one for one in awake if one.reads not in (None, Values.HYPERPARAMETERS)]
            else:
                empty = getattr(Subscriber, of)
                found = [one for one in awake if getattr(type(one), of) is not empty]
            self._audiences[of, self.is_resting] = found
        return found

    @property
    def may_read_tensors(self) -> bool:
        """Whether any subscriber may want weights or gradients in the step that is under way."""
        return bool(self._audience(None))

    def may_want(self, values: Values) -> bool:
        """Return whether a subscriber may want these values in some step; a graph asks this."""
        return any(one.reads is values for one in self._subscribers)

    def wants(self, values: Values) -> bool:
        """Return whether a subscriber wants these values in the step that is under way."""
        return bool(self._audience(values) and self.publish(id, values))

    @contextmanager
    def reading(self, *values: Values) -> Iterator[None]:
        """Within it, an error removes the subscribers that need these values."""
        try:
            yield
        except Exception as error:
            for subscriber in self._subscribers:
                if subscriber.reads in values:
                    self.unsubscribe(subscriber, error)

    # The events of a step, in their order; ``Subscriber`` describes them ------------------------

    def reduced(self, rounds: int) -> None:
        """Count a reduction; ``rounds`` is the engine's own count of them."""
        if not self.count:
            self.era = [self.era[0], rounds]
        self.count, self.total, self.rounds = self.count + 1, self.total + 1, rounds
        self.reductions_in_step += 1
        model = self.model()
        is_short = model is not None and model.had_empty_round
        if self.chooses_method and model is not None and not (is_short and self.is_resting):
            method = model.method
            self.may_have_averaged = self.all_reduces or method.needs.replicated
            self.all_reduces = method.needs.replicated
            self.hides_own_gradient = isinstance(method, HostAllReduce)
        is_unusual = self.is_timed or self.reductions_in_step > 1 or rounds % PERIOD == PERIOD - 1
        self.is_resting = is_short and not (is_unusual or is_sampled(self.count))
        if self.enabled and not is_short:
            self.poll()
        if self._audience("on_reduction"):
            self.publish(methodcaller("on_reduction"), "on_reduction")

    def weighed(self, sample: Sample | None) -> None:
        """Report the weights at this reduction."""
        if sample is not None:
            self.publish(methodcaller("on_weights", sample), Values.WEIGHTS)

    def added(self, sample: Sample | None) -> None:
        """Report weights that are trained from this reduction on."""
        if sample is not None:
            self.publish(methodcaller("on_added_weights", sample))

    def saw_tables(self, tables: Sequence[TableGradient]) -> None:
        """Report the gradients of all tables."""
        self.publish(methodcaller("on_tables", tables), Values.TABLES)

    def step_called(self) -> None:
        """Report that the program calls the optimizer's ``step``."""
        self.publish(methodcaller("on_step_call"), "on_step_call")

    def stepping(self, reading: Reading | None = None) -> None:
        """Count a step of the optimizer, with its hyperparameters if they are wanted."""
        self.steps += 1
        self.publish(methodcaller("on_step", reading), "on_step")
        self.reductions_in_step = 0

    def stepped(self, probe: Probe) -> None:
        """Report the sample of the step that the optimizer has taken."""
        self.publish(methodcaller("on_sample", probe), Values.STEP)

    def joined(self) -> None:
        """Report that all ranks have left ``join``, after different numbers of steps."""
        self.count, self.era = 0, [self.era[0] + 1, 0]
        self.publish(methodcaller("on_join"))

    # Messages between the subscribers of different ranks ---------------------------------------

    def send(self, ranks: Iterable[int], topic: str, **content: Any) -> None:
        """Send less than 4 kB to the subscriber with this topic on these ranks, without waiting."""
        self._reports.send(ranks, self.number, topic, **content)

    def poll(self) -> None:
        """Deliver the messages that have arrived."""
        self._reports.poll()

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """Give a message to the subscriber of its topic, unless it is of another era."""
        if message.get("era", self.era) == self.era:
            topic = message["kind"]
            self.publish(
                lambda one: one.on_message(sender, message) if one.topic == topic else None
            )

"""Runs and times the rounds of a model, and changes them as ``auto/policy.py`` decides.

In a *review* the ranks vote on the times of their last steps and on what their checks have found.
If steps wait at all, a ``LatenessVote`` then finds what late peers would cost each candidate. So
all that a decision depends on is equal on all ranks, and a review without a change alters no value.
Between reviews, a ``BackgroundVote`` tells all ranks of a new finding within ``2 · ALARM`` rounds.

Of several models with the same options, the oldest reviews for all. Each of the others votes just
after that on the choice that its ranks have seen, and takes it. So every model changes its options
only by a vote of its own, in the same round on all ranks, in whatever order their steps come.

Under fault tolerance a change between gossip and all-reduce is a transaction: all survivors make
it, or none.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager
from copy import copy
from dataclasses import replace
from itertools import compress
from statistics import fmean
from typing import Any, NamedTuple, cast

from gossip_hvd.allreduce.error_check import ErrorCheck
from gossip_hvd.auto import policy, saved_choice
from gossip_hvd.auto.announcer import Announcer
from gossip_hvd.auto.candidates import (
    ALL_REDUCES,
    HOST,
    HOST_ALL_REDUCES,
    ExchangeConfig,
    HostLibrary,
    candidates,
)
from gossip_hvd.auto.evidence import Evidence, EvidenceRecord
from gossip_hvd.auto.findings import Finding
from gossip_hvd.auto.messages import METHOD_AUTO, MeasuredChoice
from gossip_hvd.auto.model_group import JobTuners
from gossip_hvd.auto.policy import TRIAL, PolicyState, Review
from gossip_hvd.auto.probing import FEW_BYTES
from gossip_hvd.auto.ratio_tuner import RatioTuner
from gossip_hvd.auto.rule import is_notable
from gossip_hvd.auto.savings import Savings
from gossip_hvd.auto.step_times.measurements import SMALLEST, Lateness, RecentSteps
from gossip_hvd.auto.step_times.optimizer_steps import OptimizerSteps
from gossip_hvd.auto.step_times.round_timer import RoundTimer
from gossip_hvd.auto.step_times.step_time import StepModel
from gossip_hvd.auto.step_times.step_window import StepWindow
from gossip_hvd.auto.step_times.stragglers import FEWEST_STEPS
from gossip_hvd.auto.steps_needed import OptimizerKind
from gossip_hvd.auto.votes import (
    PURPOSE,
    BackgroundVote,
    LatenessVote,
    no_messages,
    vote,
)
from gossip_hvd.buffer.device import DeviceStep, Stopwatch
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.fixed_options import FixedOptions
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.errors import CheckpointError
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import BACKWARD, plain_name

ALARM = 8
"""Rounds from one ``BackgroundVote`` to the next."""

SHORT_STEP = 0.05
"""Seconds of a step below which the work of a timed round, half a millisecond, would show."""

NAMES = (*HOST_ALL_REDUCES, *ALL_REDUCES)


class AutoOptions(NamedTuple):
    """What a program leaves to the job, and what the job must know of its adapter for that.

    Attributes:
        method: the job's own; with ``method="auto"`` the gossip to which it may change.
        asked: what the program has given, or ``"auto"``.
        say: is told each choice.
        typed: the options that are ``"auto"``, as text.
        times_peers: whether late peers count too; else the link alone.
        why_no_merge: returns why the optimizer's state has no mean over nodes; empty if it has.
        gossip_overlaps: whether the adapter can gossip during backward.
        host: returns the library that can average over all ranks, or None.
        number: of the model; equal on all ranks, and different for the job's successive models.
        savings: the model's account of its choices; by default a new one.
        pinned: the candidate that runs after the first round, whatever the times and findings.
    """

    method: Method
    asked: ExchangeConfig
    say: Callable[[str], None]
    typed: str = METHOD_AUTO
    times_peers: bool = True
    why_no_merge: Callable[[], str] = lambda: ""
    gossip_overlaps: bool = True
    host: Callable[[], HostLibrary | None] = lambda: None
    number: int = 0
    savings: Savings | None = None
    pinned: ExchangeConfig | None = None


class _Ballot(NamedTuple):
    """One rank's part in the first vote of a review, and then the result of that vote.

    Attributes:
        steps: the last ones.
        latency, bits, is_tiny: see ``StepModel``.
        samples: how many ``StepSample`` the rank with the fewest has.
        mean_wait: in these.
        is_shuffled, forbids_gossip: see ``Evidence``.
        ruled_out, fitting: for each of ``NAMES``, whether it is, and whether it is not unproven.
        is_out_of_data: whether the rank only follows the steps of others.
        leader_rounds: of this model, until an older one that reviews for it has done so again.
        leader_choice: the place of that one's options among the candidates, from 1; else 0.
    """

    steps: RecentSteps
    latency: float
    bits: float
    is_tiny: bool
    samples: int
    mean_wait: float
    is_shuffled: bool
    forbids_gossip: bool
    ruled_out: tuple[bool, ...]
    fitting: tuple[bool, ...]
    is_out_of_data: bool
    leader_rounds: int
    leader_choice: int


class Tuner(FixedOptions):
    """Times the steps of one model on one rank; with ``auto`` it also changes how they exchange.

    Args:
        auto: None if timing, wire and method are fixed.
        ratio: for ``compression_ratio="auto"``; otherwise None.
        optimizer: the kind of the model's.
        job: knows the other models; by default there are none.
        timer: by default one with the real clocks.
        evidence: the model's; by default one that allows all candidates.

    Attributes:
        rounds: the engine's, from ``restart`` on.
        steps: of the optimizer.
        savings: of its choices so far.
        error_check: which ``restart`` gives to the rounds.
        state: the policy's, from ``restart`` on, and only with ``auto``.
        since: the first round with the present options; likewise.
        overlaps_only_if_auto: whether this optimizer would block under ``timing="backward"``.
    """

    rounds: RoundRunner
    state: PolicyState
    savings: Savings
    overlaps_only_if_auto = False

    def __init__(
        self,
        auto: AutoOptions | None = None,
        *,
        ratio: RatioTuner | None = None,
        optimizer: OptimizerKind = OptimizerKind.SGD,
        job: JobTuners[Tuner] | None = None,
        timer: RoundTimer | None = None,
        evidence: EvidenceRecord | None = None,
    ) -> None:
        super().__init__()
        auto = auto and auto._replace(asked=auto.asked.open_to(auto.method))
        self._auto, self._ratio, self.optimizer = auto, ratio, optimizer
        self._pinned = auto.pinned if auto else None
        self._job, self.timer = job or JobTuners(), timer or RoundTimer()
        self._job.add(self)
        self.steps, self.error_check = OptimizerSteps(), ErrorCheck()
        self.evidence = evidence or EvidenceRecord(Evidence())
        self._reviewed = self.evidence.known  # all ranks', at the last decision
        self._gossips = self._has_chosen = False
        self._lost = 0.0
        self._alarm: BackgroundVote | None = None
        self.savings = (auto.savings if auto else None) or Savings()
        if auto is not None:
            self._host = auto.host() if auto.asked.method else None
            host = self._host.name if self._host else ""
            self._announcer = Announcer(
                auto.method, auto.typed, host, auto.say, self.steps, self.evidence
            )

    # What other code asks ----------------------------------------------------------------------

    @property
    def changes_options(self) -> bool:
        """Whether the options of the rounds may ever change."""
        return self._auto is not None or self._ratio is not None

    @property
    def chosen(self) -> ExchangeConfig | None:
        """The options that the job has chosen, perhaps for a trial; None before any choice."""
        return self.state.present if self._has_chosen else None

    @property
    def choice(self) -> MeasuredChoice | None:
        """The result of the last trials; None before they have ended, and with fixed options."""
        return self.leader._announcer.choice if self._auto else None

    @property
    def awaits_review(self) -> bool:
        """Whether trials are under way, so that these steps say little about the job."""
        return self._auto is not None and not (self._pinned or self.leader.state.is_settled)

    @property
    def slowed(self) -> bool:
        """See ``Context``."""
        return self._ratio is not None and self._ratio.slowed

    @property
    def config(self) -> ExchangeConfig:
        """The timing and the wire with which the rounds run."""
        rounds = self.rounds
        timing = BACKWARD if rounds.backward else plain_name(rounds.timing)
        return ExchangeConfig(timing, rounds.ctx.wire_dtype)

    @property
    def group_key(self) -> Hashable:
        """A value that is equal for the models that count as one."""
        if self._auto is None:
            return self.rounds.method.name, self.config
        return self._auto.method.name, self._auto.asked

    @property
    def leader(self) -> Tuner:
        """The tuner of the oldest of these models, as far as this rank knows."""
        return next(iter(self._job.group_of(self)))

    def job_model(self) -> StepModel:
        """Return what this rank knows of the job beside the times of its steps."""
        rounds, auto = self.rounds, self._auto
        ctx, method = rounds.ctx, auto.method if auto else rounds.method
        fields = [
            one for tuner in self._job.group_of(self) for one in tuner.rounds.ctx.layout.fields
        ]
        values, nbytes = sum(one.size for one in fields), sum(one.nbytes for one in fields)
        link = ctx.asking.link
        stages = 2 if method.needs.replicated else 1
        return StepModel(
            bits=8 * nbytes / values if values else 8,
            is_tiny=nbytes < FEW_BYTES,
            latency=stages * link.round_trip / 2 if link.credit else 0.0,
            nodes=len(ctx.nodes),
            optimizer=self.optimizer,
            chooses_method=self._chooses_method,
            gossip_overlaps=auto is None or auto.gossip_overlaps,
            compresses=ctx.fp16,
            drift_correction=ctx.drift_correction,
            host_widening=self._host.widening if auto and self._host else 1.0,
        )

    def take_finding(self, finding: Finding) -> bool:
        """Take what a check has found; return whether the job acts on it, and needs no warning."""
        if self._chooses_method:
            self.evidence.take(finding)
        return self._chooses_method

    @property
    def _chooses_method(self) -> bool:
        return self._auto is not None and bool(self._auto.asked.method)

    # Checkpoints, and nodes that join ----------------------------------------------------------

    def restart(self, rounds: RoundRunner, chosen: ExchangeConfig | None = None) -> None:
        """Forget all times, and go on with this choice, or else with the same kind of method.

        All ranks must call, with nothing in flight.
        """
        self.rounds, auto, rounds.error_check = rounds, self._auto, self.error_check
        if self._ratio is not None:
            self._ratio = self._ratio.restarted(rounds, self.timer.clock)
        if auto is None:
            return
        configs = candidates(auto.asked, auto.method, len(rounds.ctx.nodes), self._host)
        if chosen is None and self._gossips:
            chosen = next(one for one in configs if one.is_gossip)
        self.state = replace(PolicyState.start(configs, chosen), lost=self._lost)
        self._has_chosen, self._rounds_to_review = chosen is not None, self.state.rounds_to_review
        self._window, self._lateness_vote = StepWindow(), LatenessVote(auto.method)
        self._samples, self._alarm = 0, None
        self._device_steps: list[tuple[int, DeviceStep]] = []  # by round; the review reads them
        self._reconfigure(self.state.present)
        # Neither gossip nor fewer bits would have begun otherwise.
        known = self.evidence.known
        unproven = known.unproven - {self.state.present.method}
        self.evidence.add(known._replace(is_shuffled=self._gossips, unproven=unproven))

    def stored(self) -> list[Any]:
        """Return what a resumed job or a new node must know beside its choice, as plain values."""
        if not self._chooses_method:
            return []
        return saved_choice.stored_evidence(self.evidence.found, gossips=self._gossips)

    def take_over(self, stored: Sequence[Any]) -> None:
        """Go on from the result of ``stored``; ``restart`` must follow. No finding is forgotten."""
        if stored:
            self._gossips = stored[0]
            self.evidence.add(saved_choice.evidence_in(stored))

    def end_gossip(self) -> None:
        """Go on with the first all-reduce; all ranks must call, with nothing in flight."""
        self.restart(self.rounds, self.state.candidates[0])

    def copy_for(self, plain: Mapping[str, Any], rounds: RoundRunner) -> Tuner:  # noqa: D102
        other = copy(self)
        other.evidence, other.error_check = copy(self.evidence), ErrorCheck()
        other.take_over(self.stored_in(plain))
        other.restart(rounds, self.saved_in(plain))
        return other

    def stored_in(self, plain: Mapping[str, Any]) -> list[Any]:
        """Return the result of ``stored`` in a saved state.

        Raises:
            CheckpointError: if it is damaged, or has gossiped although this job must not.
        """
        auto = self._auto
        if auto is None or not self._chooses_method:
            return []
        stored = saved_choice.stored_in(plain, auto.method.name)
        if stored[0] and (cause := auto.why_no_merge()):
            raise CheckpointError(
                f"the saved run has gossiped, and {auto.typed} cannot go on from it: {cause}. "
                f"Resume with method={auto.method.name!r}."
            )
        return stored

    def saved_in(self, plain: Mapping[str, Any]) -> ExchangeConfig | None:
        """Return the choice in a saved state; None if it has none that this job may use."""
        if self._auto is None:
            return None
        return saved_choice.saved_choice(plain, self._auto.asked, self.state.candidates)

    # A round -----------------------------------------------------------------------------------

    def working(self) -> AbstractContextManager[None]:  # noqa: D102
        return self.timer.working()

    def backward_begins(self, stopwatch: Stopwatch | None) -> None:  # noqa: D102
        self.timer.backward_begins(stopwatch)

    def program_resumes(self) -> None:  # noqa: D102
        self.timer.program_resumes()

    def count_step(self, reductions: int) -> None:  # noqa: D102
        self.steps.note(reductions)

    @property
    def may_skip_round(self) -> bool:
        """Whether the host library's steps are short, hardly wait, and no review is near."""
        usual = self.state.usual if self._chooses_method else None
        if usual is None or self.state.present.method != HOST or self._alarm:
            return False
        waits = is_notable(usual.step - usual.compute, usual.compute)
        return usual.step < SHORT_STEP and not waits and self._rounds_to_review > TRIAL

    def skip_round(self) -> bool:  # noqa: D102
        if not self.may_skip_round:
            return False
        self._rounds_to_review -= 1
        self.timer.skip_round(is_last=self._rounds_to_review == TRIAL)
        self._job.count_round(self)
        return True

    def run_round(self, round_: Steps) -> Steps:
        """Run the round that is due, time it, and review the options if that is due too."""
        rounds, timer = self.rounds, self.timer
        number, device = rounds.number, rounds.ctx.values.device
        reviews = self._auto is not None and not self._pinned
        is_timed = not (device and reviews) or self._rounds_to_review <= TRIAL
        is_timed = is_timed and not self.may_skip_round
        on_device, timer.device_step = timer.device_step, None
        if device and reviews and is_timed and on_device is None:
            device.synchronize()  # The host is ahead, and would take the GPU's work for a wait.
        timer.round_begins(rounds.early, rounds.progress.cpu_seconds)
        check = self.error_check
        exact = check.exact
        yield from self._ratio.with_probes(round_) if self._ratio else round_
        timer.round_ends()
        if exact != check.exact or check.may_recover_soon:  # Later rounds have other bytes.
            is_timed = False
        has_times = is_timed and on_device is None
        is_sampled = has_times and timer.keep_sample(number)
        if reviews:
            counts = self._count_round(is_timed=has_times, is_sampled=is_sampled)
            if counts and is_timed and on_device is not None:
                self._device_steps.append((number, on_device))
            for subject in self._after_round(number):
                rounds.poll()  # A peer may need a delayed round before it gets here.
                yield subject
        elif self._pinned and self.state.present != self._pinned:
            yield from self._enter(PolicyState.start(self.state.candidates, self._pinned))
        seconds, cpu = timer.program_resumes()
        self._job.note_round(self, seconds, cpu)

    def _count_round(self, *, is_timed: bool, is_sampled: bool) -> bool:
        """Return whether the times of this step count for the review."""
        rounds, step = self.rounds, self.timer.times[-1]
        if rounds.ctx.values.device:  # The host's work may be hidden behind the GPU's.
            step = step._replace(own_work=0.0)
        stages = rounds.last_plan.stages if rounds.last_plan else ()
        mixes = rounds.method.needs.replicated or any(stage.rule == "mix" for stage in stages)
        mixes = mixes and bool(rounds.ctx.layout.nbytes)
        is_delayed = self.state.present.is_delayed
        self.savings.count_round()
        self._samples += is_sampled
        self._rounds_to_review -= 1
        return self._window.add(step if is_timed else None, mixes=mixes, is_delayed=is_delayed)

    def _after_round(self, number: int) -> Steps:
        if self._alarm is not None:
            self._alarm.poll()
        is_alarmed = number % ALARM == 0 and (yield from self._hear_alarm())
        if self._rounds_to_review <= 0 or (is_alarmed and self.state.is_settled):
            yield from self._review()
        can_find = self._chooses_method and self.state.present.method != HOST
        if number % ALARM == 0 and can_find and self._auto is not None:
            answers = self._has_news(), self.script_reads_gradients.here
            self._alarm = BackgroundVote(self.rounds.ctx, self._auto.number, answers)

    def _has_news(self) -> bool:
        """Whether this rank knows of a new finding, or of another choice of the leader."""
        if (leader := self.leader) is not self:
            return leader.state.present != self.state.present
        return self._evidence_of_group() != self._reviewed

    def _hear_alarm(self) -> Generator[Subject, None, bool]:
        yield from self.finish_vote()
        alarm, self._alarm = self._alarm, None
        has_news, reads_gradients = alarm.results if alarm else (False, False)
        self.script_reads_gradients.anywhere |= reads_gradients
        return has_news

    def finish_vote(self) -> Steps:
        """Complete the messages under way; all ranks must call."""
        return self._alarm.finish() if self._alarm else iter(())

    # A review ----------------------------------------------------------------------------------

    def _review(self) -> Steps:
        """Vote, ask the policy, and do as it says."""
        state = self.state
        self._window.add_times(self.timer.read_device_steps(self._device_steps))
        self._samples += len(self._device_steps)
        self._device_steps = []
        smallest = (*SMALLEST, "samples", "is_tiny")
        agreed = yield from vote(self.rounds, self._ballot(), PURPOSE, smallest)
        evidence = _evidence_in(agreed)
        self.evidence.add(evidence)
        if agreed.is_out_of_data:
            self._window.begin(0)
            yield from self._enter(policy.while_out_of_data(state))
        elif agreed.leader_rounds:
            yield from self._enter(self._as_follower(agreed, evidence))
        elif agreed.steps.timed < (1 if state.is_first_look else 2):
            yield from self._enter(policy.postponed(state))
        else:
            late = yield from self._vote_on_lateness(agreed)
            job = self.job_model()._replace(
                latency=agreed.latency,
                bits=agreed.bits,
                is_tiny=agreed.is_tiny,
                late=late,
            )
            yield from self._decide(
                Review(agreed.steps.of_average_rank(), job, evidence, self.rounds.number)
            )

    def _decide(self, review: Review) -> Steps:
        state = policy.update(self.state, review)
        yield from self._enter(state)
        self._reviewed = review.evidence
        if state.is_settled:
            self._has_chosen = True
            self._window.keep_last(2)
            rounds, sees_backward = self.rounds, self.timer.sees_backward
            overlaps = rounds.backward and sees_backward and not self.overlaps_only_if_auto
            self._announcer.announce(state, review, rounds, self.since, overlaps=overlaps)
            if choice := self._announcer.choice:
                self.savings.note(choice, self.steps.rounds_in_one)

    def _ballot(self) -> _Ballot:
        evidence, job = self._evidence_of_group(), self.job_model()
        samples = [*self.timer.samples][-self._samples :] if self._samples else []
        leader, rate = next(iter(self._job.group_of(self).items()))
        leader_rounds = leader_choice = 0
        if leader is not self:
            configs, present = self.state.candidates, leader.state.present
            leader_rounds = max(1, math.ceil(leader._rounds_to_review / rate))
            leader_choice = configs.index(present) + 1 if present in configs else 0
        steps = self._window.recent_steps(self.rounds.ctx.asking.link.rate)
        return _Ballot(
            steps=steps._replace(has_harmed=bool(self.error_check.exact)),
            latency=job.latency,
            bits=job.bits,
            is_tiny=job.is_tiny,
            samples=len(samples),
            mean_wait=fmean(one.waited for one in samples) if samples else 0.0,
            is_shuffled=evidence.is_shuffled,
            forbids_gossip=evidence.forbids_gossip,
            ruled_out=tuple(name in evidence.ruled_out for name in NAMES),
            fitting=tuple(name not in evidence.unproven for name in NAMES),
            is_out_of_data=self.is_out_of_data,
            leader_rounds=leader_rounds,
            leader_choice=leader_choice,
        )

    def _evidence_of_group(self) -> Evidence:
        """Return what this rank knows; models that train together have one method."""
        record = self.evidence
        if not self._chooses_method:
            return record.known
        for one in self._job.group_of(self):
            assert one._auto is not None
            if cause := not one.evidence.known.forbids_gossip and one._auto.why_no_merge():
                one.evidence.forbid_gossip(cause)
            if one.evidence.known.forbids_gossip:
                record.forbid_gossip(one.evidence.against_gossip)
            record.rule_out(one.evidence.known.ruled_out, one.evidence.against_bits)
            if self._host and not one._auto.host():
                record.add(record.known._replace(ruled_out=frozenset(HOST_ALL_REDUCES)))
        return record.known

    def _vote_on_lateness(self, agreed: _Ballot) -> Generator[Subject, None, Lateness | None]:
        """Return what late peers cost; without a message if they cannot be the cause of a wait."""
        first, present = self.state.candidates[0], self.state.present
        is_first = (present.timing, present.segments) == (first.timing, first.segments)
        if not (self._auto and self._auto.times_peers) or agreed.samples < FEWEST_STEPS:
            return None
        if is_first and not is_notable(agreed.mean_wait, agreed.steps.compute):
            return None
        samples = self.timer.rank_samples(agreed.samples)
        return (yield from self._lateness_vote.run(self.rounds, samples, must_show=is_first))

    def _as_follower(self, agreed: _Ballot, evidence: Evidence) -> PolicyState:
        """Return a state with the choice of the older model, unless this one knows better."""
        state = self.state
        chosen = (
            state.candidates[agreed.leader_choice - 1] if agreed.leader_choice else state.present
        )
        is_unfit = chosen.method in evidence.ruled_out | evidence.unproven
        if is_unfit or (evidence.forbids_gossip and chosen.is_gossip):
            chosen = state.present
        self._has_chosen = True
        usual = agreed.steps if agreed.steps.timed else None
        return policy.following(state, chosen, usual, agreed.leader_rounds)

    def _enter(self, state: PolicyState) -> Steps:
        """Run the next rounds as a job would that was given the options of this state."""
        rounds, config = self.rounds, state.present
        if config != self.state.present:
            yield from rounds.apply_all()
            if config.is_gossip != self.state.present.is_gossip:
                yield from rounds.membership.transaction(no_messages())
            self._reconfigure(config)
            self._window.begin(state.warm_up)
            self._has_chosen = True
        self.state, self._rounds_to_review, self._lost = state, state.rounds_to_review, state.lost

    def _reconfigure(self, config: ExchangeConfig) -> None:
        self.rounds.reconfigure(
            config.all_reduce, config.timing, config.wire_dtype, one_peer=config.has_one_peer
        )
        self._gossips = self._chooses_method and config.is_gossip
        self.since = self.rounds.number


def tuner_of(engine: Engine) -> Tuner:
    """Return the tuner of a model's engine, which always has one."""
    return cast(Tuner, engine.tuner)


def _evidence_in(agreed: _Ballot) -> Evidence:
    ruled_out = frozenset(compress(NAMES, agreed.ruled_out))
    unproven = frozenset(NAMES).difference(compress(NAMES, agreed.fitting))
    return Evidence(bool(agreed.is_shuffled), bool(agreed.forbids_gossip), ruled_out, unproven)

"""Measures what a job waits for, and changes its options as ``tuning/link_policy.py`` decides.

It serves ``recipe="auto"``, ``timing="auto"`` and ``wire_dtype="auto"``. In a *review*:

1. The ranks vote on the times of their last steps.
2. If steps wait at all, a ``LatenessVote`` finds what late peers would cost each candidate.
3. If even the rank that waits least does so, a ``DryRun`` times the link alone. A change needs
   ``CONFIRMING`` dry runs that all call for one.

All that a decision depends on has been voted on, and a review without a change alters no value.

Of several models with the same options, the oldest reviews for all. Each of the others votes just
after that on the choice that its ranks have seen, and takes it. So every model changes its options
only by a vote of its own, in the same round on all ranks, in whatever order their steps come.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Generator, Mapping
from statistics import fmean, median
from typing import Any, NamedTuple

from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.engine.autotune.dry_run import MAX_BYTES, DryRun, PeerBytes
from gossip_hvd.engine.autotune.tuner import Tuner
from gossip_hvd.engine.autotune.votes import LatenessVote, vote
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.errors import CheckpointError
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import BACKWARD, BLOCKING, Stage, of_method
from gossip_hvd.methods.recipes import AUTO
from gossip_hvd.tuning import link_policy, messages
from gossip_hvd.tuning.advice import Gain
from gossip_hvd.tuning.choices import ONE_SEGMENT
from gossip_hvd.tuning.config import ExchangeConfig, candidates
from gossip_hvd.tuning.link_policy import TRIAL, Decision, LinkState, Measured
from gossip_hvd.tuning.measurements import CodecTimes, Lateness, RecentSteps, RoundTimes
from gossip_hvd.tuning.probing import CONFIRMING, FEW_BYTES, TIMED_STEPS
from gossip_hvd.tuning.rule import is_notable
from gossip_hvd.tuning.step_time import MethodChoice, StepModel
from gossip_hvd.tuning.stragglers import FEWEST_STEPS, Timeline

PURPOSE = "choose timing and wire"


class _Leader(NamedTuple):
    """What a model's ranks know of an older one that reviews for it; zeros if there is none.

    Attributes:
        rounds: of the younger model, until the older one has had its next review.
        choice: the place of its options among the candidates, from 1; 0 before its first choice.
    """

    rounds: int = 0
    choice: int = 0


class _StepVote(NamedTuple):
    """The first vote of a review."""

    steps: RecentSteps
    leader: _Leader


class _LinkVote(NamedTuple):
    """The vote before a dry run: the bytes of a round, and the fields of ``StepModel``."""

    nbytes: float
    transfer: float
    bits: float
    latency: float
    codec: CodecTimes
    split: float
    values: float


class LinkTuner(Tuner):
    """Lets a model's options follow its link and peers; it begins with those of a default job.

    Args:
        method: the engine's.
        asked: what the program has given, or ``"auto"``.
        say: is told each choice and its reason.
        times_peers: whether late peers count too, as for ``recipe="auto"``; else the link alone.
        common: the arguments of ``Tuner``.

    Attributes:
        state: the policy's.
    """

    changes_options = True

    def __init__(
        self,
        method: Method,
        asked: ExchangeConfig,
        say: Callable[[str], None],
        *,
        times_peers: bool = False,
        **common: Any,
    ) -> None:
        super().__init__(**common)
        if method.needs.replicated and asked.wire_dtype == AUTO:  # It has bits of its own.
            asked = asked._replace(wire_dtype=None)
        self._method, self._open, self._say, self._times_peers = method, asked, say, times_peers
        self.state = LinkState(())

    @property
    def chosen(self) -> ExchangeConfig | None:
        """The options that the job has chosen; None if it has made no choice."""
        return self.state.chosen

    @property
    def _asked(self) -> object:
        return self._method.name, self._open

    def restart(self, rounds: RoundRunner, chosen: ExchangeConfig | None = None) -> None:
        """Forget the link, and go on with this choice; all ranks call, with nothing in flight."""
        super().restart(rounds)
        self.state = LinkState(
            candidates(self._open, self._method, len(rounds.ctx.nodes)),
            chosen,
            is_against_lateness=chosen is not None and chosen.has_one_peer,
            has_named_sparse=self.state.has_named_sparse,
        )
        rounds.reconfigure(self.state.present)
        self.awaits_review, self._rounds_to_review = chosen is None, TRIAL
        self._lateness_vote, self._samples, self._last_mix = LatenessVote(self._method), 0, -2
        self._is_new_wire = False
        self._forget_times()

    def saved_in(self, plain: Mapping[str, Any]) -> ExchangeConfig | None:
        """Return the choice in a saved state; None if it has none that this job may use."""
        saved = plain.get("chosen") or plain.get("in_flight")
        if saved is None:
            return None
        if not isinstance(saved, Mapping):
            raise CheckpointError("the saved choice of timing and wire_dtype is damaged.")
        # An earlier release may have chosen a width, or one peer, that is no candidate any more.
        configs = self.state.candidates
        timings = {of_method(one.timing): one.timing for one in configs}
        timing, wire = timings.get(of_method(str(saved.get("timing")))), saved.get("wire_dtype")
        wires = [None, *WIDTHS] if self._open.wire_dtype == AUTO else [self._open.wire_dtype]
        if timing is None or wire not in wires:
            return None
        has_one_peer = self._open.segments == AUTO and saved.get("segments") == ONE_SEGMENT
        found = ExchangeConfig(timing, wire, ONE_SEGMENT if has_one_peer else None)
        return found if plain.get("chosen") or found != configs[0] else None

    def gain_against_lateness(self, timeline: Timeline) -> Gain | None:
        """Return what other options would gain against these late peers, unless it acts itself."""
        return None if self._times_peers else super().gain_against_lateness(timeline)

    @property
    def _chooses_bits(self) -> bool:
        return AUTO in (self._open.wire_dtype, self._open.method)

    # What a rank measures by itself ------------------------------------------------------------

    def run_round(self, round_: Steps) -> Steps:
        """Run the round that is due, and review the options after it if that is due too."""
        device = self.rounds.ctx.values.device
        if device and self._reviews and self._is_before_review:
            device.synchronize()  # The host is ahead, and would take the GPU's work for a wait.
        yield from super().run_round(round_)

    @property
    def _reviews(self) -> bool:
        """False for a delayed all-reduce, which would lose its late gradients by a return."""
        return not self.rounds.method.reduces_late(self.rounds.timing)

    @property
    def _is_before_review(self) -> bool:
        """Whether the next review reads the times of this step; only such steps wait for a GPU."""
        return self._rounds_to_review <= (TRIAL if self._times_peers else TIMED_STEPS)

    def _after_round(self, number: int) -> Steps:
        if not self._reviews:
            yield from super()._after_round(number)
            return
        if self._is_before_review or not self.rounds.ctx.values.device:
            self._samples += self.timer.keep_sample(number)
        self._count_round(number)
        self._rounds_to_review -= 1
        may_hurry = self.awaits_review and self._times_peers and self._chooses_bits
        is_early = self._rounds_to_review > 0
        if not is_early or (may_hurry and self._rounds_to_review == TRIAL - TIMED_STEPS):
            for subject in self._review(is_early=is_early):
                self.rounds.poll()  # A peer may need a delayed round before it gets here.
                yield subject

    def _forget_times(self) -> None:
        self._rounds = self._mixes = 0
        self._waits = deque([math.inf] * TIMED_STEPS, maxlen=TIMED_STEPS)

    def _count_round(self, number: int) -> None:
        """Keep the wait of a round that mixes; under delayed timing the next round has it."""
        mixes = bool(self._tunable_stages(self.rounds.last_plan))
        has_waited = self._last_mix == number - 1 if self.state.present.is_delayed else mixes
        if has_waited and self._is_new_wire:  # Its first round is sent at full precision.
            self._is_new_wire = False
        elif has_waited and self.rounds.ctx.layout.nbytes:
            self._waits.append(self.timer.times[-1].waited)
        self._rounds += 1
        if mixes:
            self._mixes, self._last_mix = self._mixes + 1, number

    def _recent_steps(self) -> RecentSteps:
        """Return this rank's part in the vote on the last steps."""
        times = [*self.timer.times][-TIMED_STEPS:]
        if self.rounds.ctx.values.device:  # The host's work may be hidden behind the GPU's.
            times = [one._replace(own_work=0.0) for one in times]
        usual = RoundTimes(*map(median, zip(*times, strict=True)))
        samples = [*self.timer.samples][-self._samples :] if self._samples else []
        return RecentSteps(
            compute=usual.compute,
            waited=median([wait for wait in self._waits if wait < math.inf] or [math.inf]),
            waits=tuple(self._waits),
            fastest=min(one.compute - one.own_work for one in times),
            hidden=usual.hidden,
            own_work=usual.own_work,
            part=self._mixes / self._rounds,
            last_mix=self._last_mix,
            mean_wait=fmean(one.waited for one in samples) if samples else 0.0,
            samples=len(samples),
            load=self._load(),
            idle=usual.idle,
            queued=usual.queued,
        )

    def _leader(self) -> _Leader:
        """Return this rank's part in the vote on an older model that reviews for this one."""
        leader, rate = next(iter(self._group().items()))
        if leader is self or not isinstance(leader, LinkTuner):
            return _Leader()
        configs = self.state.candidates
        choice = configs.index(leader.chosen) + 1 if leader.chosen in configs else 0
        rounds = leader._rounds_to_review if leader._reviews else TRIAL
        return _Leader(max(1, math.ceil(rounds / rate)), choice)

    # A review ----------------------------------------------------------------------------------

    def _review(self, *, is_early: bool) -> Steps:
        """Measure, change the options if the policy says so, and plan the next review."""
        mine = _StepVote(self._recent_steps(), self._leader())
        smallest = {"waited", "waits", "samples", "idle"}
        steps, leader = yield from vote(self.rounds, mine, PURPOSE, smallest)
        if leader.rounds:
            yield from self._follow(leader)
        elif steps.waited == math.inf:
            if not is_early:
                self.state = link_policy.postponed(self.state, steps.compute)
                self._rounds_to_review = self.state.rounds_to_review
        elif link_policy.is_settled(self.state, steps):
            self._forget_times()
            self.state = link_policy.postponed(self.state, steps.compute + steps.waited)
            self._rounds_to_review = self.state.rounds_to_review
        elif not is_early or link_policy.is_urgent(steps):
            yield from self._decide(steps, is_early=is_early)
        self.awaits_review = is_early and not leader.rounds

    def _follow(self, leader: _Leader) -> Steps:
        self._forget_times()
        self._rounds_to_review = leader.rounds
        if leader.choice:
            chosen = self.state.candidates[leader.choice - 1]
            yield from self._enter(LinkState(self.state.candidates, chosen))

    def _decide(self, steps: RecentSteps, *, is_early: bool) -> Steps:
        steps = steps._replace(waits=tuple(wait for wait in steps.waits if wait < math.inf))
        late = yield from self._vote_on_lateness(steps)
        model = StepModel(
            late.compute if late else steps.compute,  # The latest rank's has the lateness in it.
            transfer=0.0,
            wire_dtype=self.state.candidates[0].wire_dtype,
            hidden=steps.hidden * min(1.0, late.compute / steps.compute) if late else steps.hidden,
            idle=steps.idle,
            part=steps.part,
            late=late,
            nodes=len(self.rounds.ctx.nodes),
            optimizer=self.optimizer,
            drift_correction=self.rounds.ctx.drift_correction,
            methods=self._methods,
        )
        measured = Measured(steps, model, self._lateness_vote.has_barrier, is_early)
        if link_policy.needs_probe(self.state, steps):
            measured = yield from self._with_link(measured)
        before = self.state
        state, decision = link_policy.update(before, measured)
        yield from self._enter(state)
        if not is_early:
            self._forget_times()
            self._rounds_to_review = state.rounds_to_review
        if line := self._line_for(decision, before, is_early=is_early):
            self._say(line)
        if decision.names_sparse:
            self._say(messages.ONLY_SPARSE)

    @property
    def _methods(self) -> MethodChoice | None:
        return None

    def _line_for(self, decision: Decision, before: LinkState, *, is_early: bool) -> str:
        """Return what the user is told of a review; empty if nothing."""
        if self.state.present != before.present:
            return messages.changed(decision, self._typed(), self.rounds.number)
        is_first = before.chosen is None and not is_early
        return messages.kept(decision, self._typed()) if is_first else ""

    def _enter(self, state: LinkState) -> Steps:
        """Run the next rounds as a job would that was given the options of this state."""
        if state.present != self.state.present:
            yield from self.rounds.apply_all()
            self._reconfigure(state)
        self.state = state

    def _reconfigure(self, state: LinkState) -> None:
        self.rounds.reconfigure(state.present)
        self.state, self._is_new_wire = state, state.present.is_quantized

    def _vote_on_lateness(self, steps: RecentSteps) -> Generator[Subject, None, Lateness | None]:
        """Return what late peers cost; without a message if they cannot be the cause of a wait."""
        first, present = self.state.candidates[0], self.state.present
        is_first = (present.timing, present.segments) == (first.timing, first.segments)
        if not self._times_peers or steps.samples < FEWEST_STEPS:
            return None
        if is_first and not is_notable(steps.mean_wait, steps.compute):
            return None
        samples = self.timer.rank_samples(steps.samples)
        return (yield from self._lateness_vote.run(self.rounds, samples, must_show=is_first))

    def _with_link(self, measured: Measured) -> Generator[Subject, None, Measured]:
        """Add the times of the link and of the codec to what a review has measured."""
        rounds, steps = self.rounds, measured.steps
        # Of a sharded model, rows that must be sent again wait until their round is applied.
        yield from rounds.apply_all() if rounds.ctx.sharded else self._wait_for_messages()
        yield from rounds.ctx.late_sends.finish()  # The dry run uses their tags.
        stages = self._tunable_stages(rounds.plan(steps.last_mix))
        peers = PeerBytes.of(rounds.ctx, self._probed(stages), in_memory=self._chooses_bits)
        nbytes = steps.load * peers.nbytes
        sent = steps.load * PeerBytes.of(rounds.ctx, stages, in_memory=False).nbytes
        own = self._model(RoundTimes(steps.compute, steps.waited, steps.hidden), nbytes, sent)
        mine = _LinkVote(
            nbytes, own.transfer, own.bits, own.latency, own.codec, own.split, own.values
        )
        link = yield from vote(rounds, mine, PURPOSE)
        model = measured.model._replace(
            bits=link.bits,
            latency=link.latency,
            codec=link.codec,
            split=link.split,
            values=link.values,
        )
        by_time = link_policy.dry_run_seconds(link.latency) / max(link.transfer, 1e-9)
        fraction = steps.load * min(1.0, MAX_BYTES / max(link.nbytes, 1), by_time)
        found = []
        for _ in range(CONFIRMING):
            seconds = 0.0
            if link.nbytes >= FEW_BYTES:
                dry_run = DryRun(rounds.ctx, rounds.sequence, peers, fraction)
                seconds = steps.load * (yield from dry_run.seconds(self.timer.clock))
            found.append(min(seconds, link.transfer))
            measured = measured._replace(model=model._replace(transfer=found[-1]))
            if link_policy.update(self.state, measured)[1].config == self.state.present:
                return measured
        return measured._replace(model=model._replace(transfer=median(found)))

    def _probed(self, stages: list[Stage]) -> list[Stage]:
        """Return the stages whose peers and bytes a dry run has, given those of the last round."""
        return stages

    def _typed(self) -> str:
        """Return what to type for the present options."""
        config, method = self.state.present, self.rounds.method
        if config.timing == BACKWARD and not (self.rounds.backward and self.timer.sees_backward):
            config = config._replace(timing=BLOCKING)
        elif config.timing == BACKWARD and self.overlaps_only_if_auto:
            config = config._replace(timing=AUTO)
        if method == self._method:
            return f"{config}"
        return f"method={method.name!r}, bits={method.options()['bits']}, {config}"

"""Auto-tuning: ranks measure their link for as long as the job runs, and all make the same choice.

``AutoTuner`` chooses timing and wire for ``recipe="auto"``, or for either option if it is
``"auto"``. For the recipe it also times late peers, and chooses the number of peers in a step.
``MethodTuner`` chooses the ratio for ``compression_ratio="auto"``.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from itertools import pairwise
from statistics import fmean, median
from typing import Any, NamedTuple

from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.engine.choice import (
    AUTO,
    BRIEF,
    LAYERS,
    Choice,
    Lateness,
    LinkProbe,
    Times,
    follow,
    needs_sparse,
    possible,
    rounds_between_probes,
)
from gossip_hvd.engine.dry_run import MAX_BYTES, DryRun, PeerBytes
from gossip_hvd.engine.flight import Flight
from gossip_hvd.engine.lateness import FEWEST_STEPS
from gossip_hvd.engine.lateness_vote import LatenessVote
from gossip_hvd.engine.processor import CpuTimes, cpu_times
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.round_timer import RoundTimer, RoundTimes
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.update import Update
from gossip_hvd.engine.vote import anywhere_in_node, largest_everywhere
from gossip_hvd.errors import CheckpointError
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods.choices import TOLERANCE
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.plan import BACKWARD, Round, Stage, of_method
from gossip_hvd.quantities import in_words

TRIAL, MOST_ROUNDS = 8, 100
"""Rounds before the first review of a choice, and the most rounds between two reviews."""

TIMED_STEPS = 3
"""Steps before a probe of the link, whose median counts. Only these wait for the GPU, or the
``TRIAL`` steps before a review if late peers are timed too."""

URGENT_FACTOR, URGENT_SECONDS = 3.0, 0.5
"""If every rank waits for more than so many times its computation, and more than so many seconds,
the recipe reviews after ``TIMED_STEPS`` rounds too: only late peers need ``TRIAL`` to be timed."""

DRIFT = 3.0
"""A review costs nodes that have drifted apart about so many of a step's waits for many peers."""

DRY_RUN_SECONDS, DRY_RUN_LATENCIES = 0.15, 16
"""A dry run is to take so many seconds, and so many times the latency, for TCP's slow start."""

OVERLOADED, CONFIRMING = 1.1, 3
"""A method sends less after so many probes in a row have found a higher ``LinkProbe.load``. As many
dry runs must agree before timing or wire change."""

PROBES_WITH_ROOM, MOST_PROBES_WITH_ROOM = 2, 32
"""A job sends more after so many probes in a row have found room: at first, and at most."""

SLOWED = 1.2
"""Steps that take so many times as long as the last probe predicts call for the next one."""

LOAD_AFTER_OVERLOAD = 0.55
"""Once the link has been overloaded, no lower load is believed, so bytes rise in small steps."""

FEW_BYTES = 4096
"""A round with fewer bytes is a few packets, and even fewer would not shorten it."""

ONLY_SPARSE = (
    "even in 4 bits the link takes far longer than a step computes. Only recipe='sparse' sends few "
    "enough bytes for it, and needs more steps for the same loss. 'auto' never takes it, since it "
    "is another method."
)

OWN_BARRIER = (
    "the script itself waits for all ranks in every step, so nothing helps against late machines"
)


class _Steps(NamedTuple):
    """What all ranks know of their last steps after a vote.

    Attributes:
        times: with the wait of the rank that waits least; it is infinite if no round has mixed.
        part: of the rounds that mix.
        last_mix: the number of the last of these.
        mean_wait: seconds in a round, on the rank that waits most.
        samples: how many of the same steps all ranks have timed.
    """

    times: RoundTimes
    part: float
    last_mix: int
    mean_wait: float
    samples: int


class AutoTuner:
    """Lets an engine's options follow its link and peers; it begins with those of a default job.

    After some rounds, and then ever less often, the ranks *review* the choice:

    1. They vote on the times of their last steps. If they have the first choice, and some rank
       hardly waits, the link is fast.
    2. Otherwise a ``DryRun`` measures the link alone. What steps wait beyond it, they wait for late
       peers or for the processor, and that is no reason to send less.
    3. If steps wait at all, a ``LatenessVote`` finds what late peers would cost each choice.
    4. ``follow`` makes the choice. A change needs ``CONFIRMING`` dry runs that all call for one.

    The job sends less at once. It goes back to an earlier choice only after some reviews in a row,
    and every return that it has to undo doubles their number, so it does not flap. All that a
    decision depends on has been voted on, and a review without a change alters no value.

    Args:
        method: the engine's.
        asked: what the program has given, or ``"auto"``.
        say: is told each choice and its reason.
        clock: seconds.
        times_peers: whether late peers count too, as for ``recipe="auto"``; else the link alone.
        cpu_clock: see ``RoundTimer``.

    Attributes:
        chosen: None until the job has made a choice.
        awaits_review: whether the job has begun without a choice, and has had no full review yet.
        timer: has the times of the last rounds.
    """

    def __init__(
        self,
        method: Method,
        asked: Choice,
        say: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
        *,
        times_peers: bool = False,
        cpu_clock: Callable[[], CpuTimes] = cpu_times,
    ) -> None:
        if method.needs.replicated and asked.wire_dtype == AUTO:  # It has bits of its own.
            asked = asked._replace(wire_dtype=None)
        self._method, self._quantizes = method, asked.wire_dtype == AUTO
        self._undelayed = BACKWARD if asked.timing in (AUTO, BACKWARD) else "atc"
        asked = asked._replace(timing=of_method(asked.timing))
        self._choices = possible(asked, method.delayed().timings)
        self._say, self._clock, self.timer = say, clock, RoundTimer(clock, cpu_clock)
        self.times_peers = times_peers
        self._bucket, self._has_named_sparse = 0, False
        self.chosen: Choice | None = None
        self.awaits_review = False

    def use(self, rounds: RoundRunner, chosen: Choice | None) -> None:
        """Go on with this choice, or with the first; all ranks must call with nothing in flight."""
        self._switch(rounds, chosen)
        self.awaits_review = chosen is None
        self._rounds_to_review = self._interval = TRIAL
        self._reviews_with_room, self._reviews_needed = 0, PROBES_WITH_ROOM
        self._has_returned, self._last_mix = False, -2
        self._lateness_vote, self._samples = LatenessVote(), 0
        self._is_against_lateness = self._present.has_one_peer
        self._forget_times()

    def saved_in(self, plain: Mapping[str, Any]) -> Choice | None:
        """The choice in a saved state; None if it has none that this job may use."""
        saved = plain.get("chosen") or plain.get("in_flight")
        if saved is None:
            return None
        if not isinstance(saved, Mapping):
            raise CheckpointError("the saved choice of timing and wire_dtype is damaged.")
        segments = next(
            (c.segments for c in self._choices if c.segments == saved.get("segments")), None
        )
        found = Choice(of_method(str(saved.get("timing"))), saved.get("wire_dtype"), segments)
        # A saved job may have chosen a width that is no candidate any more.
        wires = [*(WIDTHS if self._quantizes else ()), *(one.wire_dtype for one in self._choices)]
        allowed = found.timing in {one.timing for one in self._choices}
        undecided = found == self._choices[0] and not plain.get("chosen")
        return found if allowed and found.wire_dtype in wires and not undecided else None

    def timed(self, rounds: RoundRunner, number: int, round_: Steps) -> Steps:
        """Run a round that is due, and review the choice after it if that is due too."""
        if rounds.method.reduces_late(rounds.timing):  # A return would lose its late gradients.
            yield from round_
            return
        self._rounds_to_review -= 1
        device = rounds.ctx.values.device
        is_timed = self._rounds_to_review < (TRIAL if self.times_peers else TIMED_STEPS)
        if device and is_timed:
            device.synchronize()  # The host is ahead, and would take the GPU's work for a wait.
        self.timer.round_begins(rounds.early)
        yield from round_
        self.timer.round_ends()
        if is_timed or not device:
            self._samples += self.timer.keep_sample(number)
        self._count_round(rounds, number)
        if not self._rounds_to_review:
            yield from _polling(rounds, self._review(rounds))
            self.awaits_review = False
            self.timer.resume()
        elif self.awaits_review and self.times_peers and self._rounds == TIMED_STEPS:
            yield from _polling(rounds, self._review_if_urgent(rounds))
            self.timer.resume()

    @property
    def _present(self) -> Choice:
        return self.chosen or self._choices[0]

    def _switch(self, rounds: RoundRunner, chosen: Choice | None) -> None:
        """Run the next rounds as a job would that was given these options."""
        self.chosen, self._bucket = chosen, rounds.ctx.bucket or self._bucket
        choice = self._present
        delays = choice.is_delayed and not self._choices[0].is_delayed
        method = self._method.delayed() if delays else self._method
        timing = choice.timing if choice.is_delayed else self._undelayed
        rounds.retime(method, timing, choice.wire_dtype)
        rounds.one_peer = choice.has_one_peer
        rounds.ctx = rounds.ctx.recut(bucket=0 if delays else self._bucket)

    # What a rank measures by itself ------------------------------------------------------------

    def _forget_times(self) -> None:
        self._rounds = self._mixes = 0
        self._waits: deque[float] = deque(maxlen=TIMED_STEPS)

    def _count_round(self, rounds: RoundRunner, number: int) -> None:
        """Keep the wait of a round that mixes; under delayed timing the next round has it."""
        mixes = bool(tunable_stages(rounds, rounds.last_plan))
        if self._last_mix == number - 1 if self._present.is_delayed else mixes:
            self._waits.append(self.timer.times[-1].waited)
        self._rounds, self._mixes = self._rounds + 1, self._mixes + mixes
        self._last_mix = number if mixes else self._last_mix

    def _vote_on_steps(self, rounds: RoundRunner) -> Generator[Subject, None, _Steps]:
        """Return what all ranks know of their last steps."""
        compute, _, hidden = map(median, zip(*[*self.timer.times][-TIMED_STEPS:], strict=True))
        waited = median(self._waits) if self._waits and rounds.ctx.layout.nbytes else math.inf
        mine = compute, -waited, hidden, self._mixes / self._rounds, self._last_mix
        samples = [*self.timer.samples][-self._samples :] if self._samples else []
        mean_wait = fmean(one.waited for one in samples) if samples else 0.0
        votes = yield from _vote(rounds, [*mine, mean_wait, -len(samples)])
        compute, least, hidden, part, number, mean_wait, fewest = votes
        step = RoundTimes(compute, -least, hidden)
        return _Steps(step, part, int(number), mean_wait, int(-fewest))

    def _vote_on_lateness(
        self, rounds: RoundRunner, steps: _Steps
    ) -> Generator[Subject, None, Lateness | None]:
        """Return what late peers cost; without a message if they cannot be the cause of a wait."""
        first, present = self._choices[0], self._present
        is_first = (present.timing, present.segments) == (first.timing, first.segments)
        if not self.times_peers or steps.samples < FEWEST_STEPS:
            return None
        if is_first and not _is_long(steps.mean_wait, steps.times.compute):
            return None
        vote = self._lateness_vote.run(rounds, self.timer, steps.samples, must_show=is_first)
        return (yield from vote)

    # A review ----------------------------------------------------------------------------------

    def _review(self, rounds: RoundRunner) -> Steps:
        """Measure, change the choice if the times call for it, and say when to review again."""
        steps = yield from self._vote_on_steps(rounds)
        step, part = steps.times, steps.part
        if step.waited == math.inf:
            self._plan_next_review(step.compute, 0.0)
            return
        self._forget_times()
        late = yield from self._vote_on_lateness(rounds, steps)
        if _is_long(part * step.waited, step.compute) or self._present != self._choices[0]:
            wanted, times = yield from self._measure_link(rounds, steps, late)
        elif late:
            times = Times.on_fast_link(late, len(rounds.ctx.nodes), part)
            wanted = follow(self._choices, self._present, times)
        else:
            self._keep(rounds, "steps hardly wait for the link")
            self._plan_next_review(step.compute, 0.0)
            return
        if self._is_time_for(wanted):
            yield from rounds.apply_all()
            self._change(rounds, wanted, times)
        else:
            self._keep(rounds, f"{_measured(times)}, so nothing else would be clearly faster")
        if needs_sparse(self._present, times) and not self._has_named_sparse:
            self._has_named_sparse = True
            self._say(ONLY_SPARSE)
        probe = min(times.transfer, _dry_run_seconds(times)) + 12 * times.latency
        if late and (self._present.has_one_peer or self._present.is_delayed):
            self._plan_next_review(late.compute, probe + DRIFT * late.many_peers, growth=4)
        else:
            self._plan_next_review(step.compute + part * step.waited, probe)

    def _review_if_urgent(self, rounds: RoundRunner) -> Steps:
        """Send fewer bits before the first review, if the rounds until then would take long."""
        if not self._quantizes:
            return
        steps = yield from self._vote_on_steps(rounds)
        limit = max(URGENT_FACTOR * steps.times.compute, URGENT_SECONDS)
        if not limit < steps.part * steps.times.waited < math.inf:
            return
        wanted, times = yield from self._measure_link(rounds, steps, None)
        # A delay costs accuracy, and is slow to be taken back, so it waits for the first review.
        wanted = self._present._replace(wire_dtype=wanted.wire_dtype)
        if wanted != self._present:
            yield from rounds.apply_all()
            self._change(rounds, wanted, times)

    def _measure_link(
        self, rounds: RoundRunner, steps: _Steps, late: Lateness | None
    ) -> Generator[Subject, None, tuple[Choice, Times]]:
        """Return the choice that dry runs of a round call for, and the times that say so."""
        # Of a sharded model, rows that must be sent again wait until their round is applied.
        yield from rounds.apply_all() if rounds.ctx.sharded else _wait_for_messages(rounds)
        yield from rounds.ctx.late_sends.finish()  # The dry run uses their tags.
        stages = tunable_stages(rounds, rounds.plan(steps.last_mix))
        peers = PeerBytes.of(rounds.ctx, stages, in_memory=self._quantizes)
        sent = PeerBytes.of(rounds.ctx, stages, in_memory=False).nbytes
        mine = times_of(rounds, steps.times, steps.part, peers.nbytes, sent)
        nbytes, *largest = yield from _vote(rounds, [peers.nbytes, *mine[:-1]])
        times = most = _with_lateness(Times._make([*largest, None]), late)
        # The dead band of an urgent choice must not keep the first review from adding a delay.
        protected = self._choices[0] if self.awaits_review else self._present
        found: list[float] = []
        for _ in range(CONFIRMING):
            fraction = min(
                1.0, MAX_BYTES / max(nbytes, 1), _dry_run_seconds(times) / max(times.transfer, 1e-9)
            )
            seconds = 0.0
            if nbytes >= FEW_BYTES:
                dry_run = DryRun(rounds.ctx, rounds.sequence, peers, fraction)
                seconds = yield from dry_run.seconds(self._clock)
            found.append(min(seconds, most.transfer))
            times = most._replace(transfer=found[-1])
            if follow(self._choices, protected, times) == self._present:
                return self._present, times
        times = most._replace(transfer=median(found))
        return follow(self._choices, protected, times), times

    def _is_time_for(self, wanted: Choice) -> bool:
        """Count a review that wants this choice; return whether to change to it now."""
        if wanted == self._present:
            self._reviews_with_room = 0
            return False
        returns = self._present not in self._choices[: self._choices.index(wanted)]
        if returns:
            self._reviews_with_room += 1
            is_in_vain = self._lateness_vote.has_barrier and self._is_against_lateness
            if self._reviews_with_room < self._reviews_needed and not is_in_vain:
                return False
        elif self._has_returned:
            self._reviews_needed = min(2 * self._reviews_needed, MOST_PROBES_WITH_ROOM)
        self._reviews_with_room, self._has_returned = 0, returns
        return True

    def _plan_next_review(self, step: float, probe: float, growth: int = 2) -> None:
        """Let the intervals grow from the start, whose steps may be slow, up to a limit."""
        limit = min(rounds_between_probes(step, probe), MOST_ROUNDS)
        self._rounds_to_review = min(self._interval, limit)
        self._interval = min(growth * self._interval, MOST_ROUNDS)

    def _keep(self, rounds: RoundRunner, reason: str) -> None:
        if self.chosen is None:
            self.chosen = self._present
            self._say(f"{AUTO} keeps {self._options(rounds)} for now: {reason}.")

    def _change(self, rounds: RoundRunner, choice: Choice, times: Times) -> None:
        new, old = (in_words(times.step(one, self._choices[0])) for one in (choice, self._present))
        reason = f"{_measured(times)}, so a step should take {new} instead of {old}"
        if self._is_against_lateness and times.late is None:
            cause = (
                OWN_BARRIER if self._lateness_vote.has_barrier else "machines are no longer late"
            )
            reason = f"{cause}; {_measured(times)}"
        self._is_against_lateness = times.late is not None
        self._switch(rounds, choice)
        self._say(
            f"{AUTO} has chosen {self._options(rounds)} from round {rounds.number} on: {reason}. "
            f"For a repeatable run, pass these options in place of {AUTO!r}."
        )

    def _options(self, rounds: RoundRunner) -> str:
        """Return what to type for the present choice."""
        choice, method = self._present, rounds.method
        if rounds.backward and self.timer.sees_backward:
            choice = choice._replace(timing=BACKWARD)
        if method == self._method:
            return f"{choice}"
        return f"method={method.name!r}, bits={method.options()['bits']}, {choice}"


class MethodTuner(AutoTuner):
    """Lets a method that ``tunes`` its bytes follow the link, for as long as the job runs.

    Now and then a round is a *probe*: all ranks begin it together, and wait for its messages at
    once. Without that barrier a slow machine would look like a slow link. Before the next round
    they vote on the times, so all make the same decision. A probe changes no value.

    The method sends less after ``CONFIRMING`` probes in a row have found the link overloaded. It
    sends more after some probes have all found room, and each overload doubles their number, so a
    link that lets short bursts pass does not make it change back and forth.

    Between two probes a node whose steps have become slow says so in its note of a round. All hear
    that without a further message, and probe at once.
    """

    def use(self, rounds: RoundRunner, chosen: Choice | None) -> None:
        """Forget the link, and probe it soon."""
        self._rounds_to_probe = TIMED_STEPS + 1
        self._round_ended: float | None = None
        self._steps: deque[float] = deque(maxlen=TIMED_STEPS)
        self._loads: list[float] = []  # of the probes since the last change
        self._probed: LinkProbe | None = None  # this rank's times, until it has voted
        self._probes_needed = PROBES_WITH_ROOM
        self._starts: deque[float] = deque(maxlen=TIMED_STEPS + 1)  # of rounds since a probe
        self._usual_step = math.inf
        self._last_round: Flight | None = None
        self._alarmed = rounds.slowed = False

    def saved_in(self, plain: Mapping[str, Any]) -> Choice | None:
        """Timing and wire are given."""
        return None

    def timed(self, rounds: RoundRunner, number: int, round_: Steps) -> Steps:
        """Run a round, which may be a probe; time the steps just before a probe."""
        self._rounds_to_probe -= 1
        if not rounds.method.tunes(rounds.state) or len(rounds.ctx.cluster.nodes) == 1:
            yield from round_
            return
        if self._round_ended is not None:
            self._steps.append(self._now(rounds) - self._round_ended)
        yield from self._watch_steps(rounds)
        merging = 0.0
        if self._rounds_to_probe <= 0:
            begin = self._clock()
            yield from rounds.apply_all()
            merging = self._now(rounds) - begin
            yield from self._vote(rounds, number)
        yield from self._probe(rounds, round_, merging) if self._rounds_to_probe <= 0 else round_
        self._last_round = rounds.flying[-1] if rounds.flying else None
        times_next_step = self._rounds_to_probe <= TIMED_STEPS
        self._round_ended = self._now(rounds) if times_next_step else None

    def _watch_steps(self, rounds: RoundRunner) -> Steps:
        """Let this round's note say whether steps have slowed; probe if a note of the last did."""
        self._starts.append(self._clock())
        steps = [end - start for start, end in pairwise(self._starts)]
        slowed = len(steps) == TIMED_STEPS and median(steps) > SLOWED * self._usual_step + BRIEF
        if slowed:  # If the link is not the cause, this speed raises no further alarm.
            self._usual_step = median(steps)
        rounds.slowed = yield from anywhere_in_node(rounds.ctx, rounds.sequence, slowed)
        yield from _wait_for_messages(rounds)
        last = self._last_round
        if last and any(note[-1] for note in (last.spec.note, *last.notes.values())):
            self._alarmed, self._rounds_to_probe = True, 0

    def _now(self, rounds: RoundRunner) -> float:
        if (device := rounds.ctx.values.device) is not None:
            device.synchronize()
        return self._clock()

    def _probe(self, rounds: RoundRunner, round_: Steps, merging: float) -> Steps:
        """Run a round that follows a vote, and keep its times unless it is an exact mean."""
        ctx = rounds.ctx
        begin, received = self._clock(), ctx.record.bytes_received
        yield from round_
        if not rounds.flying:
            return
        posted = self._now(rounds)
        yield from _wait_for_messages(rounds)
        one_way = ctx.asking.link.round_trip / 2 if ctx.asking.link.credit else 0.0
        stages = len(rounds.flying[0].spec.plan.stages)
        # The first node leaves a vote one way before the others, so its bytes come early in a pair.
        head_start = 1 if ctx.node == 0 else -1 if stages == 1 else 0
        transfer = self._clock() - posted - (stages + head_start) * one_way
        if ctx.record.bytes_received - received < FEW_BYTES:
            transfer = 0.0
        work = merging + posted - begin
        self._probed = LinkProbe(median(self._steps), work, transfer, stages * one_way)

    def _vote(self, rounds: RoundRunner, number: int) -> Steps:
        """Wait for all ranks, and follow the largest times of the last round if it was a probe.

        Only a change needs a transaction: no round can commit without a rank that is still here.
        """
        mine, self._probed = self._probed, None
        self._starts.clear()
        times = mine or LinkProbe(0.0, 0.0, 0.0, 0.0)
        largest = yield from largest_everywhere(rounds.ctx, rounds.sequence, times, "time the link")
        if mine is None:
            return
        method, before, probe = rounds.method, rounds.state, LinkProbe(*largest)
        if (state := self._followed(method, before, probe)) == before:
            return
        yield from rounds.membership.transaction(_nothing())
        rounds.state, self._loads, self._rounds_to_probe = state, [], 1
        self._say(
            f"{AUTO} has chosen {method.chosen(state)} from step {number} on: a step computes "
            f"for {probe.compute:.3g} s, and at {method.chosen(before)} its bytes took "
            f"{max(0.0, probe.transfer):.3g} s."
        )

    def _followed(self, method: Method, state: State, probe: LinkProbe) -> State:
        """Return the state that the probes so far call for, and choose the next probe's round."""
        self._loads = [*self._loads[-MOST_PROBES_WITH_ROOM:], probe.load]
        work = probe.work / max(probe.compute, BRIEF)
        explains_alarm = self._alarmed and probe.step > probe.compute + probe.work
        self._usual_step = max(probe.step, self._usual_step) if self._alarmed else probe.step
        self._alarmed = False
        if probe.load > OVERLOADED and method.tuned(state, probe.load, work) != state:
            needed = 1 if explains_alarm else CONFIRMING
            load = min(self._loads[-needed:])
            if len(self._loads) < needed or load <= OVERLOADED:
                return state  # This round is the next probe.
            self._probes_needed = min(2 * self._probes_needed, MOST_PROBES_WITH_ROOM)
            return method.tuned(state, load, work)
        self._rounds_to_probe = probe.rounds_to_next
        load = max(self._loads[-self._probes_needed :])
        if self._probes_needed > PROBES_WITH_ROOM:
            load = max(load, LOAD_AFTER_OVERLOAD)
        has_room = len(self._loads) >= self._probes_needed and load < 1
        return method.tuned(state, load, work) if has_room else state


def _is_long(wait: float, compute: float) -> bool:
    return wait > max((TOLERANCE - 1) * compute, BRIEF)


def _with_lateness(times: Times, late: Lateness | None) -> Times:
    """Take the mean computation in place of the latest rank's, which has the lateness in it."""
    if late is None:
        return times
    hidden = times.hidden * min(1.0, late.compute / times.compute)
    return times._replace(compute=late.compute, hidden=hidden, late=late)


def times_of(rounds: RoundRunner, step: RoundTimes, part: float, nbytes: int, sent: int) -> Times:
    """Return this rank's times, with the longest transfer that fits its wait.

    Args:
        rounds: the engine's.
        step: its times with the present timing and wire.
        part: of the rounds that mix.
        nbytes: of a round, with the wire of the first choice.
        sent: bytes of a round, with the present wire.
    """
    ctx, method = rounds.ctx, rounds.method
    values = sum(field.size for field in ctx.layout.fields)
    itemsize = sum(field.nbytes for field in ctx.layout.fields) / values if values else 1.0
    latency = ctx.asking.link.round_trip / 2 if ctx.asking.link.credit else 0.0
    if rounds.scheduler.delayed:
        transfer = step.waited + step.compute
    else:  # The inverse of ``exposed``.
        transfer = min(step.waited + step.hidden, LAYERS * step.waited)
    transfer *= nbytes / max(sent, 1)
    times = Times(step.compute, transfer, part, nbytes / itemsize, 8 * itemsize, latency)
    times = times._replace(hidden=step.hidden, nodes=len(ctx.nodes))
    if not method.needs.replicated:
        return times
    # Both stages have a latency; only a part of the delayed mean is hidden.
    bits = [_bits_of(one, rounds) for one in (method, method.delayed())]
    return times._replace(values=values, latency=2 * latency, split=bits[1] / bits[0])


def tunable_stages(rounds: RoundRunner, plan: Round | None) -> list[Stage]:
    """Return the stages that depend on timing and wire; exact means of weights always block."""
    stages = plan.stages if plan else ()
    return [stage for stage in stages if stage.rule == "mix" or rounds.method.needs.replicated]


def _measured(times: Times) -> str:
    latency = f", after a latency of {in_words(times.latency)}" if times.latency else ""
    link = f"the link needs {in_words(times.transfer)} for the bytes of a round{latency}"
    if times.late is None:
        return f"a step computes for {in_words(times.compute)}, and {link}"
    peers = f"late machines add {in_words(times.late.many_peers)} under the default options"
    causes = f"{peers}, and {link}" if times.transfer else f"and {peers}"
    return f"a step computes for {in_words(times.compute)} on average, {causes}"


def _dry_run_seconds(times: Times) -> float:
    return max(DRY_RUN_SECONDS, DRY_RUN_LATENCIES * times.latency)


def _vote(rounds: RoundRunner, mine: Sequence[float]) -> Generator[Subject, None, list[float]]:
    return largest_everywhere(rounds.ctx, rounds.sequence, mine, "choose timing and wire")


def _polling(rounds: RoundRunner, steps: Steps) -> Steps:
    """Move delayed rounds during these steps, since a peer may need them before it gets here."""
    for subject in steps:
        rounds.poll()
        yield subject


def _wait_for_messages(rounds: RoundRunner) -> Steps:
    for flight in rounds.flying:
        yield from Update(flight, rounds.progress).wait_for_messages()


def _nothing() -> Generator[Subject, None, None]:
    yield from ()


def _bits_of(method: Method, rounds: RoundRunner) -> int:
    return method.plan(rounds.state, 0, rounds.ctx.node).stages[0].bits or 32

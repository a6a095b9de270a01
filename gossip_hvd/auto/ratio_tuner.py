"""Times the link of the sparse recipe, and changes its ratio as ``auto/ratio_policy.py`` decides.

Now and then a round is a *probe*: all ranks begin it together, and wait for its messages at once.
Without that barrier a slow machine would look like a slow link. Before the next round they vote on
the times, so all make the same decision. A probe changes no value.

Between two probes a node whose steps have become slow says so in its note of a round. All hear that
without a further message, and probe at once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from statistics import median

from gossip_hvd.auto import messages, ratio_policy
from gossip_hvd.auto.probing import FEW_BYTES, TIMED_STEPS
from gossip_hvd.auto.ratio_policy import LinkProbe, RatioState
from gossip_hvd.auto.votes import no_messages, vote
from gossip_hvd.engine.flights.flight import Flight
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.update import Update
from gossip_hvd.engine.vote import anywhere_in_node


class RatioTuner:
    """Lets a method that ``tunes`` its bytes follow the link, for as long as the job runs.

    Args:
        say: is told each choice and its reason.

    Attributes:
        slowed: see ``Context``.
    """

    rounds: RoundRunner
    _clock: Callable[[], float]

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._state, self._rounds_to_probe = RatioState(), TIMED_STEPS + 1
        self._round_ended: float | None = None
        self._steps: deque[float] = deque(maxlen=TIMED_STEPS)
        self._probed: LinkProbe | None = None  # this rank's times, until it has voted
        self._starts: deque[float] = deque(maxlen=TIMED_STEPS + 1)  # of rounds since a probe
        self._last_round: Flight | None = None
        self.slowed = False

    def restarted(self, rounds: RoundRunner, clock: Callable[[], float]) -> RatioTuner:
        """Return one for these rounds, which knows nothing of the link and probes it soon."""
        tuner = RatioTuner(self._say)
        tuner.rounds, tuner._clock = rounds, clock
        return tuner

    def with_probes(self, round_: Steps) -> Steps:
        """Return the steps of the round that is due, which may be a probe."""
        rounds = self.rounds
        self._rounds_to_probe -= 1
        tunes = rounds.method.tunes(rounds.state) and len(rounds.ctx.cluster.nodes) > 1
        return self._with_probes(round_) if tunes else round_

    def _wait_for_messages(self) -> Steps:
        for flight in self.rounds.flying:
            yield from Update(flight, self.rounds.progress).wait_for_messages()

    def _with_probes(self, round_: Steps) -> Steps:
        """Run a round; time the steps just before a probe, including the GPU's work."""
        if self._round_ended is not None:
            self._steps.append(self._now() - self._round_ended)
        yield from self._watch_steps()
        merging = 0.0
        if self._rounds_to_probe <= 0:
            begin = self._clock()
            yield from self.rounds.apply_all()
            merging = self._now() - begin
            yield from self._vote()
        yield from self._probe(round_, merging) if self._rounds_to_probe <= 0 else round_
        self._last_round = self.rounds.flying[-1] if self.rounds.flying else None
        self._round_ended = self._now() if self._rounds_to_probe <= TIMED_STEPS else None

    def _watch_steps(self) -> Steps:
        """Let this round's note say whether steps have slowed; probe if a note of the last did."""
        self._starts.append(self._clock())
        steps = [end - start for start, end in pairwise(self._starts)]
        slowed = len(steps) == TIMED_STEPS and self._state.has_slowed(median(steps))
        if slowed:  # If the link is not the cause, this speed raises no further alarm.
            self._state = replace(self._state, usual_step=median(steps))
        self.slowed = yield from anywhere_in_node(self.rounds.ctx, self.rounds.sequence, slowed)
        yield from self._wait_for_messages()
        last = self._last_round
        if last and any(note[-1] for note in (last.spec.note, *last.notes.values())):
            self._state, self._rounds_to_probe = replace(self._state, is_alarmed=True), 0

    def _now(self) -> float:
        if (device := self.rounds.ctx.values.device) is not None:
            device.synchronize()
        return self._clock()

    def _probe(self, round_: Steps, merging: float) -> Steps:
        """Run a round that follows a vote, and keep its times unless it is an exact mean."""
        rounds, ctx = self.rounds, self.rounds.ctx
        begin, received = self._clock(), ctx.record.bytes_received
        yield from round_
        if not rounds.flying:
            return
        posted = self._now()
        yield from self._wait_for_messages()
        link = ctx.asking.link
        latency = link.round_trip / 2 if link.credit else 0.0
        stages = len(rounds.flying[0].spec.plan.stages)
        # The first node leaves a vote one way before the others, so its bytes come early in a pair.
        head_start = 1 if ctx.node == 0 else -1 if stages == 1 else 0
        transfer = self._clock() - posted - (stages + head_start) * latency
        if ctx.record.bytes_received - received < FEW_BYTES:
            transfer = 0.0
        work = merging + posted - begin
        self._probed = LinkProbe(median(self._steps), work, transfer, stages * latency)

    def _vote(self) -> Steps:
        """Wait for all ranks, and follow the largest times of the last round if it was a probe.

        Only a change needs a transaction: no round can commit without a rank that is still here.
        """
        rounds, mine = self.rounds, self._probed
        self._probed = None
        self._starts.clear()
        probe = yield from vote(rounds, mine or LinkProbe(0.0, 0.0, 0.0, 0.0), "time the link")
        if mine is None:
            return
        method, before = rounds.method, rounds.state
        self._state, after = ratio_policy.update(self._state, probe, method, before)
        self._rounds_to_probe = self._state.rounds_to_probe
        if after != before:
            yield from rounds.membership.transaction(no_messages())
            rounds.state = after
            ratios = method.chosen(before), method.chosen(after)
            self._say(messages.changed_ratio(*ratios, probe, rounds.number))

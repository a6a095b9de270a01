"""Auto-tuning: ranks time some rounds, and all make the same choice.

``timing="auto"`` and ``wire_dtype="auto"`` choose once; ``compression_ratio="auto"`` goes on.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Generator, Mapping
from itertools import pairwise
from statistics import median
from typing import Any

from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.engine.choice import AUTO, BRIEF, Choice, LinkProbe, Times, choose, possible
from gossip_hvd.engine.flight import Flight
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.update import Update
from gossip_hvd.engine.vote import anywhere_in_node, largest_everywhere
from gossip_hvd.errors import CheckpointError
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.plan import DELAYED, of_method, plain_name

TRIAL = 8
"""Rounds before the choice; twice as many each time that none of them has mixed."""

TIMED_STEPS = 3
"""Steps before a probe of the link, whose median counts; only these wait for the GPU."""

OVERLOADED, CONFIRMING = 1.1, 3
"""A method sends less after so many probes in a row have found a higher ``LinkProbe.load``."""

PROBES_WITH_ROOM, MOST_PROBES_WITH_ROOM = 2, 32
"""It sends more after so many probes in a row have found room: at first, and at most."""

SLOWED = 1.2
"""Steps that take so many times as long as the last probe predicts call for the next one."""

LOAD_AFTER_OVERLOAD = 0.55
"""Once the link has been overloaded, no lower load is believed, so bytes rise in small steps."""

FEW_BYTES = 4096
"""A round with fewer bytes is a few packets, and even fewer would not shorten it."""


class AutoTuner:
    """The part of an engine that times its first rounds, which block and are not quantized.

    Args:
        method: the engine's.
        asked: what the program has given, or ``"auto"``.
        say: is told the choice and its reason.
        clock: seconds.

    Attributes:
        chosen: None until the ranks have chosen.
    """

    def __init__(
        self,
        method: Method,
        asked: Choice,
        say: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        if method.needs.replicated and asked.wire_dtype == AUTO:  # It has bits of its own.
            asked = asked._replace(wire_dtype=None)
        self._method, self._choices = method, possible(asked, method.delayed().timings)
        # A saved job may have chosen a width that is no candidate any more.
        self._widths = {*WIDTHS} if asked.wire_dtype == AUTO else set()
        self._say, self._clock = say, clock
        self.chosen: Choice | None = None

    def use(self, rounds: RoundRunner, chosen: Choice | None) -> None:
        """Go on with this choice, or measure anew; all ranks must call, with nothing in flight."""
        self.chosen = chosen
        timing, wire_dtype = chosen or self._choices[0]
        changes = plain_name(timing) == DELAYED != plain_name(self._choices[0].timing)
        rounds.retime(self._method.delayed() if changes else self._method, timing, wire_dtype)
        self._began: float | None = None
        self._hidden: list[float] = []
        self._trial, self._ended = TRIAL, self._clock()
        self._computed: list[float] = []
        self._exchanges: list[tuple[float, int]] = []

    def saved_in(self, plain: Mapping[str, Any]) -> Choice | None:
        """The choice in a saved state; None if it has none that this job may use."""
        saved = plain.get("chosen") or plain.get("in_flight")
        found = None
        if isinstance(saved, Mapping):
            found = Choice(saved.get("timing", ""), saved.get("wire_dtype"))
        elif saved is not None:
            raise CheckpointError("the saved choice of timing and wire_dtype is damaged.")
        undecided = found == self._choices[0] and not plain.get("chosen")
        allowed = found and (
            of_method(found.timing) in {one.timing for one in self._choices}
            and found.wire_dtype in [*self._widths, *(one.wire_dtype for one in self._choices)]
        )
        return found if allowed and not undecided else None

    def backward_begins(self) -> None:
        """The first gradient is ready, and the adapter could send it."""
        self._began = self._clock()

    def timed(self, rounds: RoundRunner, number: int, round_: Steps) -> Steps:
        """Run a round that has not begun yet; choose before it, if the trial is over."""
        if self.chosen is None and len(self._computed) == self._trial:
            yield from self._choose(rounds, number)
        if self.chosen is not None:
            yield from round_
            return
        nbytes = _mixed_bytes(rounds, number)
        if nbytes and (device := rounds.ctx.values.device) is not None:
            device.synchronize()  # The host is ahead, and would take the GPU's work for the link's.
        begin, began, self._began = self._clock(), self._began, None
        self._hidden.append(0.0 if began is None else begin - began)
        yield from round_
        self._computed.append(begin - self._ended)
        self._ended = self._clock()
        if nbytes:
            self._exchanges.append((self._ended - begin, nbytes))

    def _measured(self, rounds: RoundRunner) -> Times:
        compute, fields = median(self._computed), rounds.ctx.layout.fields
        if not self._exchanges:
            return Times(compute, 0.0, 0.0, 0.0, 0.0)
        waited, nbytes = map(median, zip(*self._exchanges, strict=True))
        # After a warm-up more rounds mix than so far.
        count = len(self._computed)
        coming = sum(_mixed_bytes(rounds, rounds.number + i) > 0 for i in range(count))
        part = max(len(self._exchanges), coming) / count
        # A wait for a straggler is not the link's fault, and a delay hides a part of it.
        link, blocks = rounds.ctx.asking.link, not rounds.scheduler.delayed
        exchange = waited if blocks else waited + compute
        latency = link.round_trip / 2 if link.credit else 0.0
        if not (latency and blocks):  # Data that come unrequested seem too fast.
            # A rank's best rate may be that of the whole uplink, which all of its site share.
            sharing = rounds.ctx.uplink_ranks
            exchange = min(exchange, latency + sharing * nbytes / max(link.rate, 1.0))
        itemsize = sum(field.nbytes for field in fields) / sum(field.size for field in fields)
        times = Times(compute, exchange, part, nbytes / itemsize, 8 * itemsize, latency)
        times = times._replace(hidden=median(self._hidden) if blocks else 0.0)
        if not self._method.needs.replicated:
            return times
        # Both stages have a latency; only a part of the delayed mean is hidden.
        bits = [_bits_of(one, rounds) for one in (self._method, self._method.delayed())]
        values = sum(field.size for field in fields)
        return times._replace(values=values, latency=2 * latency, split=bits[1] / bits[0])

    def _choose(self, rounds: RoundRunner, number: int) -> Steps:
        yield from rounds.apply_all()
        mine, purpose = self._measured(rounds), "choose timing and wire"
        times = Times(*(yield from largest_everywhere(rounds.ctx, rounds.sequence, mine, purpose)))
        if not times.part:
            self._trial *= 2
            return
        chosen, reason = choose(self._choices, times)
        self.use(rounds, chosen)
        other = f" and {rounds.method}" if rounds.method != self._method else ""
        self._say(f"{AUTO} has chosen {chosen}{other} from round {number} on: {reason}.")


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


def _wait_for_messages(rounds: RoundRunner) -> Steps:
    for flight in rounds.flying:
        yield from Update(flight, rounds.progress).wait_for_messages()


def _nothing() -> Generator[Subject, None, None]:
    yield from ()


def _bits_of(method: Method, rounds: RoundRunner) -> int:
    return method.plan(rounds.state, 0, rounds.ctx.node).stages[0].bits or 32


def _mixed_bytes(rounds: RoundRunner, number: int) -> int:
    """What this rank will receive in a round; exact means of weights always block."""
    if rounds.method.needs.replicated:
        pairs = ((stage, t) for stage in rounds.plan(number).stages for t in stage.receives)
        return sum(c.nbytes for s, t in pairs for c in rounds.ctx.carried(s, t.unit, t.slot))
    stages = [stage for stage in rounds.plan(number).stages if stage.rule == "mix"]
    chunks = (c for s in stages for t in s.receives for c in rounds.ctx.chunks(s.grid, t.unit))
    return sum(chunk.nbytes for chunk in chunks)

"""Auto-tuning for ``timing="auto"`` and ``wire_dtype="auto"``: measure, then all ranks choose."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from statistics import median
from typing import Any

from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.engine.choice import AUTO, Choice, Times, choose, possible
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.vote import largest_everywhere
from gossip_hvd.errors import CheckpointError
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import DELAYED, of_method, plain_name

TRIAL = 8
"""Rounds before the choice; twice as many each time that none of them has mixed."""

HIDDEN = 0.8
"""The part of a step's computation that a delayed round may fill."""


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
    """Times rounds for a method that ``tunes`` an option of its own, and keeps it in its state."""

    def use(self, rounds: RoundRunner, chosen: Choice | None) -> None:
        """Begin a trial."""
        self._ended = self._clock()
        self._times: list[tuple[float, float]] = []

    def saved_in(self, plain: Mapping[str, Any]) -> Choice | None:
        """Timing and wire are given."""
        return None

    def timed(self, rounds: RoundRunner, number: int, round_: Steps) -> Steps:
        """Run a round; during a trial, wait for its messages at once."""
        method, ctx = rounds.method, rounds.ctx
        compute = self._clock() - self._ended
        yield from round_
        if not method.tunes(rounds.state):
            return
        begin = self._clock()
        for flight in rounds.flying:
            rounds.progress.release(flight)
            while not (flight.poll() or flight.arrived):
                yield flight
        latency = ctx.asking.link.round_trip / 2 if ctx.asking.link.credit else 0.0
        latency *= len(rounds.plan(number).stages)
        if rounds.flying:
            self._times.append((HIDDEN * compute - latency, self._clock() - begin - latency))
        yield from rounds.apply_all()
        if len(self._times) == TRIAL // 2:
            yield from self._choose(rounds, number)
        self._ended = self._clock()

    def _choose(self, rounds: RoundRunner, number: int) -> Steps:
        """All nodes wait for every link, and the one that computes longest for nothing else."""
        method, ctx = rounds.method, rounds.ctx
        room, transfer = map(median, zip(*self._times, strict=True))
        vote = largest_everywhere(ctx, rounds.sequence, (room, -transfer), "tune")
        room, least = yield from rounds.membership.transaction(vote)
        rounds.state, self._times = method.tuned(rounds.state, -least / max(room, 1e-6)), []
        if not method.tunes(rounds.state):
            self._say(
                f"{AUTO} has chosen {method.chosen(rounds.state)} from round {number + 1} on."
            )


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

"""Which timing and wire a job should use, from the times of its first rounds; no I/O, no clock.

The candidates are the table of choices' rows of gossip, and ``plan`` uses the same formulas:

    blocking, backward   step = compute + part · exposed(t)
    delayed              step = compute + part · max(0, pipelined(t) − compute)

where t is the time of an exchange on that wire, and ``part`` of all steps have one. Fewer bits do
not shorten the latency, and add the trip of the receiver's answer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.methods.choices import CHOICES, TOLERANCE, first_fast_enough
from gossip_hvd.methods.crossover import Crossover
from gossip_hvd.methods.plan import BACKWARD, BLOCKING, DELAYED, of_method, plain_name

AUTO = "auto"

FORWARD = 1 / 3
"""The part of a step's computation that comes before backward."""

LAYERS = 16
"""In how many equal parts backward is assumed to yield the gradients."""

NARROWING = 1e8
"""Values a second that a core writes to a narrow wire, reads from it and mixes."""

SPLITTING, TIMELY = 5e7, 0.15
"""Values a second that a core splits for a delayed all-reduce; the part of it that blocks."""

BRIEF = 0.015
"""Seconds of an exchange that fewer bits do not shorten: its messages cost more than its bytes."""

LINK_SHARE, HIDDEN = 0.5, 0.9
"""The parts of a step that a sparse round may fill: with its bytes, which leaves the rest of the
link to others, and with its bytes and its latency."""

EXPOSED = 0.1
"""The part of a step for which bytes are worth waiting where the latency leaves them no room."""

PROBING, PROBE_SECONDS, PROBE_ROUNDS = 1 / 60, 10.0, 10
"""The part of the time that probes may cost, and the fewest seconds and rounds between two."""


class Choice(NamedTuple):
    """The options ``timing`` and ``wire_dtype``."""

    timing: str
    wire_dtype: str | None

    def __str__(self) -> str:
        return f"timing={self.timing!r}, wire_dtype={self.wire_dtype!r}"


GOSSIP = [Choice(of_method(r.timing), r.wire_dtype) for r in CHOICES if r.method == Crossover()]


def after_first_gradient(compute: float) -> float:
    """Seconds of a step's computation in which gradients can travel, if nothing is measured."""
    return compute * (1 - FORWARD) * (1 - 1 / LAYERS)


def exposed(transfer: float, latency: float, hidden: float, mixing: float = 0.0) -> float:
    """Seconds for which a step waits for a round that begins ``hidden`` seconds before its end.

    The last gradient, its latency and the mixing are never hidden.
    """
    return max(transfer - hidden, transfer / LAYERS + mixing) + latency


def pipelined(compute: float, transfer: float, latency: float) -> float:
    """Seconds from one delayed exchange to the next, if each chunk is sent again once applied.

    Two rounds are then under way at a time, so a round has two steps for its bytes and its latency.
    """
    return max(transfer, latency, (min(compute, transfer + latency) + transfer + latency) / 2)


class Times(NamedTuple):
    """What a rank has measured.

    Attributes:
        compute: seconds between two rounds.
        exchange: seconds that a round of mixing needs.
        part: of the rounds that mix, 0 to 1.
        values: how many it receives in such a round.
        bits: of each value in memory.
        latency: seconds of one way to the farthest peer, if that counts.
        hidden: seconds from the first gradient to the round; 0 if nothing can be sent then.
        split: for all-reduce, bits when it is delayed over bits when it is not; otherwise 0.
    """

    compute: float
    exchange: float
    part: float
    values: float
    bits: float
    latency: float = 0.0
    hidden: float = 0.0
    split: float = 0.0

    def step(self, choice: Choice, measured: Choice) -> float:
        """Seconds of a step with this choice, if the times were ``measured`` with that one."""
        before, latency = (
            self.latency * (1 + (c.wire_dtype in WIDTHS)) for c in (measured, choice)
        )
        seconds = max(0.0, self.exchange - before)
        if choice.wire_dtype and choice.wire_dtype != measured.wire_dtype:
            narrow = seconds * WIDTHS[choice.wire_dtype].bits / self.bits
            seconds = max(narrow, self.values / NARROWING, BRIEF)
        if plain_name(choice.timing) != DELAYED:
            return self.compute + self.part * exposed(seconds, latency, self.hidden)
        if self.split:
            compute = self.compute + self.values / SPLITTING
            return (
                max(compute, self.split * seconds + latency)
                + TIMELY * self.split * seconds
                + latency
            )
        seconds = pipelined(self.compute, seconds, latency)
        return self.compute + self.part * max(0.0, seconds - self.compute)


class LinkProbe(NamedTuple):
    """The seconds of a delayed round that all ranks have begun together.

    Attributes:
        compute: between two rounds.
        work: in which a rank selects and merges, while the step waits.
        transfer: that the bytes take, without the latency.
        latency: of all stages.

    Example:
        >>> from gossip_hvd.engine.choice import LinkProbe
        >>> LinkProbe(compute=0.2, work=0.01, transfer=0.4, latency=0.025).load
        4.0
    """

    compute: float
    work: float
    transfer: float
    latency: float

    @property
    def load(self) -> float:
        """The time of the bytes, over the time that they may take."""
        hidden = min(LINK_SHARE * self.compute, HIDDEN * self.compute - self.latency)
        room = max(hidden, EXPOSED * max(self.compute, self.latency), BRIEF)
        return max(0.0, self.transfer) / room

    @property
    def step(self) -> float:
        """The seconds of a step whose round is delayed."""
        return max(self.compute + self.work, self.transfer + self.latency)

    @property
    def rounds_to_next(self) -> int:
        """Rounds until the next probe, which costs its own exchange and two votes."""
        exchange = self.transfer + self.latency
        seconds = max(PROBE_SECONDS, (min(exchange, self.compute) + 4 * self.latency) / PROBING)
        return max(PROBE_ROUNDS, round(seconds / max(self.step, 1e-4)))


def possible(asked: Choice, timings: Sequence[str]) -> list[Choice]:
    """What a job may use whose method allows these timings; it begins with the first."""
    given = {name: value for name, value in asked._asdict().items() if value != AUTO}
    allowed = (one for one in GOSSIP if "timing" in given or one.timing in timings)
    return list(dict.fromkeys(one._replace(**given) for one in allowed))


def choose(choices: Sequence[Choice], times: Times) -> tuple[Choice, str]:
    """The choice and its reason; the times were measured with the first of ``choices``."""
    steps = {choice: times.step(choice, choices[0]) for choice in choices}
    chosen = choices[first_fast_enough([*steps.values()])]
    gain = (
        f"nothing else would save {TOLERANCE - 1:.0%} of it"
        if chosen == choices[0]
        else f"it should take {steps[chosen]:.3g} s instead of {steps[choices[0]]:.3g} s"
    )
    if plain_name(chosen.timing) == BLOCKING and times.hidden:
        chosen = chosen._replace(timing=BACKWARD)
    return chosen, (
        f"a step computes for {times.compute:.3g} s and an exchange takes {times.exchange:.3g} s, "
        f"so {gain}"
    )

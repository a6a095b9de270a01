"""Which timing and wire a job should use, from the times of its first rounds; no I/O, no clock.

The answer is the first of ``CHOICES`` whose step is nearly as short as the shortest:

    step = compute + part · max(0, t − hidden) ,

where t is the time of an exchange on that wire, and ``part`` of all steps have one. A blocking
exchange hides nothing, one during backward what follows the first gradient, a delayed one a whole
step. Fewer bits do not shorten the latency in t, and add the trip of the receiver's answer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.methods.plan import BACKWARD

AUTO = "auto"

TOLERANCE = 1.05
"""A step may take so many times as long as the shortest, for the sake of exactness."""

NARROWING = 1e8
"""Values a second that a core writes to a narrow wire, reads from it and mixes."""

SPLITTING, TIMELY = 5e7, 0.15
"""Values a second that a core splits for a delayed all-reduce; the part of it that blocks."""

BRIEF = 0.015
"""Seconds of an exchange that fewer bits do not shorten: its messages cost more than its bytes."""


class Choice(NamedTuple):
    """The options ``timing`` and ``wire_dtype``."""

    timing: str
    wire_dtype: str | None

    def __str__(self) -> str:
        return f"timing={self.timing!r}, wire_dtype={self.wire_dtype!r}"


CHOICES = (
    Choice("atc", None),
    Choice("atc", "int8"),
    Choice("awc", None),
    Choice("awc", "int8"),
    *(Choice(timing, wire) for wire in ("int6", "int4") for timing in ("atc", "awc")),
)
"""What changes learning least comes first: 8 bits move replicas apart less than AWC does."""


def pipelined(compute: float, transfer: float, latency: float) -> float:
    """Seconds from one delayed exchange to the next, if each chunk is sent again once it is merged.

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
        if choice.timing != "awc":
            return self.compute + self.part * max(0.0, seconds + latency - self.hidden)
        if self.split:
            compute = self.compute + self.values / SPLITTING
            return (
                max(compute, self.split * seconds + latency)
                + TIMELY * self.split * seconds
                + latency
            )
        seconds = pipelined(self.compute, seconds, latency)
        return self.compute + self.part * max(0.0, seconds - self.compute)


def possible(asked: Choice, timings: Sequence[str]) -> list[Choice]:
    """What a job may use whose method allows these timings; it begins with the first."""
    given = {name: value for name, value in asked._asdict().items() if value != AUTO}
    allowed = (one for one in CHOICES if "timing" in given or one.timing in timings)
    return list(dict.fromkeys(one._replace(**given) for one in allowed))


def choose(choices: Sequence[Choice], times: Times) -> tuple[Choice, str]:
    """The choice and its reason; the times were measured with the first of ``choices``."""
    steps = {choice: times.step(choice, choices[0]) for choice in choices}
    chosen = next(one for one in choices if steps[one] <= TOLERANCE * min(steps.values()))
    gain = (
        f"nothing else would save {TOLERANCE - 1:.0%} of it"
        if chosen == choices[0]
        else f"it should take {steps[chosen]:.3g} s instead of {steps[choices[0]]:.3g} s"
    )
    if chosen.timing == "atc" and times.hidden:
        chosen = chosen._replace(timing=BACKWARD)
    return chosen, (
        f"a step computes for {times.compute:.3g} s and an exchange takes {times.exchange:.3g} s, "
        f"so {gain}"
    )

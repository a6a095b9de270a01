"""Which timing, wire and segments a job should use, from its measured times; no I/O, no clock.

The candidates are the rows of gossip in the table of choices, and the rule is that of ``plan``: the
first row whose step, times the steps that it needs for the same loss, is about the shortest.

    blocking, backward   step = compute + part · exposed(t)
    delayed              step = compute + part · max(0, pipelined(t) − compute)

where t is the time of an exchange on that wire, and ``part`` of all steps have one. Fewer bits do
not shorten the latency, and add the trip of the receiver's answer. To each step comes the wait for
late peers with that number of peers and that timing (``Lateness``).
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from typing import NamedTuple

from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.methods.choices import (
    CHOICES,
    FEW,
    LONG_WAIT,
    ONE_SEGMENT,
    first_fast_enough,
)
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.crossover import Crossover
from gossip_hvd.methods.plan import DELAYED, of_method, plain_name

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

DEAD_BAND = 1.25
"""A choice stays if it would be the best one on a link that is so many times slower or faster, or
with so many times longer or shorter waits for late peers."""

LINK_SHARE, HIDDEN = 0.5, 0.9
"""The parts of a step that a sparse round may fill: with its bytes, which leaves the rest of the
link to others, and with its bytes and its latency."""

EXPOSED = 0.1
"""The part of a step for which bytes are worth waiting where the latency leaves them no room."""

PROBING, PROBE_SECONDS, PROBE_ROUNDS = 1 / 60, 10.0, 10
"""The part of the time that probes may cost, and the fewest seconds and rounds between two."""


class Choice(NamedTuple):
    """The options ``timing``, ``wire_dtype`` and ``segments``, which is None for the job's own."""

    timing: str
    wire_dtype: str | None
    segments: str | None = None

    @property
    def is_delayed(self) -> bool:
        """Whether a round travels during the next step."""
        return plain_name(self.timing) == DELAYED

    @property
    def has_one_peer(self) -> bool:
        """Whether all segments have the same peer in a round."""
        return self.segments == ONE_SEGMENT

    def plain(self) -> dict[str, str | None]:
        """The values that a checkpoint stores."""
        segments = {"segments": self.segments} if self.segments else {}
        return {"timing": self.timing, "wire_dtype": self.wire_dtype, **segments}

    def __str__(self) -> str:
        """The options as a user types them."""
        wire = f", wire_dtype={self.wire_dtype!r}" if self.wire_dtype else ""
        segments = f"segments={self.segments!r}, " if self.segments else ""
        return f"{segments}timing={plain_name(self.timing)!r}{wire}"


_ROWS = {
    Choice(of_method(row.timing), row.wire_dtype, row.segments): row
    for row in CHOICES
    if row.method == Crossover()
}
GOSSIP = list(_ROWS)


def can_share_peers(method: Method) -> bool:
    """Whether a running job can give all segments one peer: each round mixes all, by segment."""
    if method.options().get("stream", 1) != 1:
        return False
    return method.linear and method.needs.segmented and bool(method.needs.gossiped)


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


class Lateness(NamedTuple):
    """The mean seconds for which a step would wait for late peers on a free link.

    Attributes:
        compute: the mean seconds of the slowest node's computation, which these waits come after.
        many_peers: with the job's own segments.
        many_peers_delayed: with these, and delayed timing.
        one_peer: with one peer for all segments.
        one_peer_delayed: with that, and delayed timing.
    """

    compute: float
    many_peers: float
    many_peers_delayed: float
    one_peer: float
    one_peer_delayed: float

    def wait(self, choice: Choice, exchange: float) -> float:
        """The wait with this choice, whose exchange takes so many seconds.

        A delay gives a late peer the time that the exchange leaves of a step. An exchange that is
        longer than the computation leaves none, but hides a part of the lateness itself. The
        curve between these ends is fitted to ``pace``.
        """
        undelayed, delayed = self[3:] if choice.has_one_peer else self[1:3]
        if not choice.is_delayed:
            return undelayed
        load = exchange / self.compute
        return delayed + (undelayed - delayed) * load**2 if load < 1 else undelayed / load

    def scaled(self, factor: float) -> Lateness:
        """The same computation, with so many times the waits."""
        return Lateness(self.compute, *(factor * wait for wait in self[1:]))


class Times(NamedTuple):
    """What the ranks have measured.

    Attributes:
        compute: seconds between two rounds.
        transfer: seconds that the link needs for the bytes of a round, with the first choice.
        part: of the rounds that mix, 0 to 1.
        values: how many it receives in such a round.
        bits: of each value in memory.
        latency: seconds of one way to the farthest peer, if that counts.
        hidden: seconds from the first gradient to the round; 0 if nothing can be sent then.
        split: for all-reduce, bits when it is delayed over bits when it is not; otherwise 0.
        nodes: how many train together.
        late: what late peers cost; None if nothing.
    """

    compute: float
    transfer: float
    part: float
    values: float
    bits: float
    latency: float = 0.0
    hidden: float = 0.0
    split: float = 0.0
    nodes: float = 2
    late: Lateness | None = None

    @classmethod
    def on_fast_link(cls, late: Lateness, nodes: int, part: float = 1.0) -> Times:
        """Return the times of a job that waits only for late peers."""
        return cls(late.compute, 0.0, part, 0.0, 32, nodes=nodes, late=late)

    def step(self, choice: Choice, measured: Choice) -> float:
        """Seconds of a step with this choice, if the times were ``measured`` with that one."""
        seconds, latency = self.transfer, self.latency * (1 + (choice.wire_dtype in WIDTHS))
        if choice.wire_dtype and choice.wire_dtype != measured.wire_dtype:
            narrow = seconds * WIDTHS[choice.wire_dtype].bits / self.bits
            seconds = max(narrow, self.values / NARROWING, BRIEF)
        late = self.late.wait(choice, seconds + latency) if self.late else 0.0
        return self._punctual_step(choice, seconds, latency) + late

    def _punctual_step(self, choice: Choice, seconds: float, latency: float) -> float:
        """Seconds of a step without late peers, if the bytes of a round take so many."""
        if not choice.is_delayed:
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

    def steps(self, choice: Choice) -> float:
        """The multiple of the steps that this choice needs for the same loss."""
        timing = "awc" if choice.is_delayed else "atc"
        return _ROWS[Choice(timing, None, choice.segments)].steps_on(self.nodes)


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
        exchange = min(self.transfer + self.latency, self.compute)
        return rounds_between_probes(self.step, exchange + 4 * self.latency)


def rounds_between_probes(step: float, probe: float) -> int:
    """How many steps of so many seconds pass between two probes that cost so many seconds."""
    seconds = max(PROBE_SECONDS, probe / PROBING)
    return max(PROBE_ROUNDS, round(seconds / max(step, 1e-4)))


def possible(asked: Choice, timings: Sequence[str]) -> list[Choice]:
    """What a job may use whose method allows these timings; it begins with the first."""
    given = {name: value for name, value in asked._asdict().items() if value != AUTO}
    allowed = [one for one in GOSSIP if "timing" in given or one.timing in timings]
    if "segments" in given:  # The rows with one peer would change the order of the others.
        allowed = [one for one in allowed if not one.has_one_peer]
    return list(dict.fromkeys(one._replace(**given) for one in allowed))


def choose(choices: Sequence[Choice], times: Times) -> Choice:
    """Return the first choice that reaches a loss about as soon as any.

    A job cannot tell a gain of less than ``BRIEF`` in a step from noise, so it takes none.
    """
    if times.late is None:
        choices = [choice for choice in choices if not choice.has_one_peer]
    costs = [times.steps(choice) * times.step(choice, choices[0]) for choice in choices]
    within_noise = next(i for i, cost in enumerate(costs) if cost <= min(costs) + BRIEF)
    return choices[min(within_noise, first_fast_enough(costs))]


def follow(choices: Sequence[Choice], present: Choice, times: Times) -> Choice:
    """Return the choice for these times, or the present one within its ``DEAD_BAND``."""
    for link, peers in product((DEAD_BAND, 1 / DEAD_BAND), repeat=2):
        late = times.late and times.late.scaled(peers)
        if choose(choices, times._replace(transfer=link * times.transfer, late=late)) == present:
            return present
    return choose(choices, times)


def needs_sparse(choice: Choice, times: Times) -> bool:
    """Whether a step waits long even for the fewest bits, on nodes that suit the sparse recipe."""
    if choice.wire_dtype != GOSSIP[-1].wire_dtype or times.nodes > FEW:
        return False
    seconds = times.part * times.transfer * WIDTHS[str(choice.wire_dtype)].bits / times.bits
    return seconds > (1 + LONG_WAIT) * times.compute + BRIEF

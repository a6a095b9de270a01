"""The numbers that callbacks and TensorBoard get: sums and means since the last reset."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

from gossip_hvd.observe.account import COMPUTE, NODE, RoundTaken, StepTaken

PREFIX = "gossip/"


class Totals:
    """Adds up steps and rounds of one rank.

    Args:
        siblings: the other ranks of this node, whose messages do not count as traffic.

    Attributes:
        steps: number of steps.
        timed: those whose time is known from their begin on.
        rounds: number of rounds in which this node exchanged something.
        seconds: of all steps, by kind.
        late: sum over rounds of how late each was merged.
        fallbacks: how often a message had to be sent again, in full.
        host_bytes: that the host library has sent to other nodes, and received.
        sent: bytes to other nodes, by world rank.
        received: bytes from other nodes, by world rank.
        logged: by name, the sum and the number of the values that the program has logged.
    """

    def __init__(self, siblings: Iterable[int]) -> None:
        self._siblings = frozenset(siblings)
        self.steps = self.timed = self.rounds = self.late = self.fallbacks = self.host_bytes = 0
        self.seconds: dict[str, float] = defaultdict(float)
        self.sent: Counter[int] = Counter()
        self.received: Counter[int] = Counter()
        self.logged: dict[str, tuple[float, int]] = {}

    def add(self, steps: Iterable[StepTaken], rounds: Iterable[RoundTaken]) -> None:
        """Add what has ended."""
        for step in steps:
            self.steps += 1
            self.rounds += step.reductions if step.host_bytes else 0
            self.fallbacks += step.fallbacks
            self.host_bytes += step.host_bytes
            if not step.whole:
                continue
            self.timed += 1
            self.seconds["step"] += step.duration
            self.seconds["compute"] += step.seconds(COMPUTE)
            self.seconds["node_average"] += step.seconds(NODE)
            self.seconds["exposed_wait"] += step.exposed
            self.seconds["hidden_wait"] += step.hidden
            self.seconds["mixing"] += step.work
        for taken in rounds:
            self.rounds += bool(taken.sent or taken.received)
            self.late += taken.late
            for passages, total in ((taken.sent, self.sent), (taken.received, self.received)):
                for passage in passages:
                    if passage.peer not in self._siblings:
                        total[passage.peer] += passage.nbytes

    def log(self, values: Mapping[str, float]) -> None:
        """Add values of the program."""
        for name, value in values.items():
            total, count = self.logged.get(name, (0.0, 0))
            self.logged[name] = total + value, count + 1

    def values(self) -> dict[str, float]:
        """Seconds are means over steps, bytes are sums in 10⁶, logged values are means."""
        steps, rounds = max(1, self.timed), max(1, self.rounds)
        found = {f"{name}_seconds": seconds / steps for name, seconds in self.seconds.items()}
        found |= {
            "steps": self.steps,
            "rounds": self.rounds,
            "staleness": self.late / rounds,
            "megabytes_sent": (self.sent.total() + self.host_bytes) / 1e6,
            "megabytes_received": (self.received.total() + self.host_bytes) / 1e6,
            "wire_fallbacks": self.fallbacks,
        }
        found |= {f"megabytes_sent/rank{p}": n / 1e6 for p, n in sorted(self.sent.items())}
        found |= {f"megabytes_received/rank{p}": n / 1e6 for p, n in sorted(self.received.items())}
        found |= {name: total / count for name, (total, count) in self.logged.items()}
        return {PREFIX + name: value for name, value in found.items()}

"""Describes the first rounds of a model in one sentence, which rank 0 logs."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterable
from itertools import pairwise

from gossip_hvd.engine.engine import Engine
from gossip_hvd.failures.events import Event
from gossip_hvd.methods.host_allreduce import HostAllReduce
from gossip_hvd.quantities import amount

ROUNDS = 10
"""After how many rounds, from the first exchange on, the sentence is made."""

Interval = tuple[float, float]
"""Begin and end, in seconds of the monotonic clock."""


class FirstRounds:
    """Notes when the program waited for rounds, until ``ROUNDS`` of them are over.

    The bytes of the first exchange do not count: a narrow wire sends it in full.
    """

    def __init__(self) -> None:
        self._waits: deque[Interval] = deque(maxlen=4 * ROUNDS)
        self._first: int | None = None
        self._sent: dict[int, int] = {}  # by complete rounds, whenever it has grown
        self._steps: deque[int] = deque(maxlen=ROUNDS)
        self._options: tuple[object, ...] | None = None

    def stepping(self, engine: Engine) -> None:
        """Note a step, since a loop may make several rounds for one."""
        self._steps.append(engine.reductions)

    def waited(self, engine: Engine, since: float, models: int = 1) -> str | None:
        """Note that the program has waited since then.

        Args:
            engine: runs the rounds.
            since: seconds of the monotonic clock.
            models: how many the job has, each with an optimizer of its own.

        Returns:
            The sentence, once there were enough rounds and two of them have exchanged something.
        """
        if engine.warming_up:
            return None
        options = engine.timing, engine.wire_dtype, engine.method
        if options != self._options:  # Earlier rounds had other bytes or waits.
            self._options = options
            if self._first is not None:  # The tuner changes the options after a round.
                self._first = engine.number + 1
            self._sent.clear()
            self._waits.clear()
        if isinstance(engine.method, HostAllReduce):  # Only merges and checks send our bytes.
            return None
        self._waits.append((since, time.monotonic()))
        sent = engine.record.bytes_sent
        if sent == max(self._sent.values(), default=0):
            return None
        if self._first is None:
            self._first = engine.number
        complete = engine.number - engine.in_flight  # the newest round has only begun
        if complete < self._first:
            return None
        self._sent[complete] = sent
        begin = min(self._sent)
        if complete == begin or engine.number + 1 < self._first + ROUNDS:
            return None
        if len(self._steps) == 1 or engine.tuner.awaits_review:  # It may end this trial.
            return None
        # The fewest, since a loss scaler skips some of the first steps.
        rounds = min((b - a for a, b in pairwise(self._steps) if b > a), default=1)
        ranks = len(engine.node_ranks)
        each = rounds * (sent - self._sent[begin]) * ranks / (complete - begin)
        which = f" of one of its {models} optimizers" if models > 1 else ""
        return f"each node sends {amount(each)} in a step{which}{self._overlap(engine)}."

    def _overlap(self, engine: Engine) -> str:
        """The end of the sentence: how much of the exchange the computation hides."""
        if engine.timing == "atc" and not engine.backward:
            return ""
        events = [e for e in list(engine.record.events) if e.time >= self._waits[0][0]]
        part = hidden(events, engine.siblings, self._waits)
        return "" if part is None else f", and computation hides {part:.0%} of the exchange"


def hidden(
    events: Iterable[Event], siblings: Collection[int], waits: Collection[Interval]
) -> float | None:
    """The part of the time of all exchanges between nodes in which the program did not wait.

    A round that starts during backward counts only while a chunk that is ready has not arrived.

    Args:
        events: of one rank, in order.
        siblings: the other ranks of its node.
        waits: when the program waited.

    Returns:
        From 0 to 1; None if the events show no whole exchange.
    """
    posted: dict[int, float] = {}
    ready: dict[int, dict[tuple[int, int], float]] = defaultdict(dict)
    travels: dict[int, list[Interval]] = defaultdict(list)
    for event in events:
        chunks, chunk = ready[event.flight], (event.stage, event.cell)
        if event.what == "post":
            posted.setdefault(event.flight, event.time)
        elif event.what == "ready":
            chunks[chunk] = event.time
        elif event.what == "received" and event.peer not in siblings and event.flight in posted:
            since = chunks.get(chunk, event.time) if chunks else posted[event.flight]
            travels[event.flight].append((since, event.time))
    spans = [span for some in travels.values() for span in _union(some)]
    total = sum(end - begin for begin, end in spans)
    waited = sum(
        max(0.0, min(end, until) - max(begin, since))
        for begin, end in spans
        for since, until in waits
    )
    return 1 - waited / total if total else None


def _union(spans: Iterable[Interval]) -> list[Interval]:
    joined: list[Interval] = []
    for begin, end in sorted(spans):
        if joined and begin <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(end, joined[-1][1])
        else:
            joined.append((begin, end))
    return joined

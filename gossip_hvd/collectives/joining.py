"""Ranks that are out of data follow the steps of the others, until all ranks have joined.

A step is one completed reduction of gradients. Every rank counts its steps and remembers which
optimizer made each; while no rank has joined, that is all. When a rank joins, rank 0 tells the
others (``Joined``). They answer with the steps that they have made, and from then on report every
new step (``StepReport``). Rank 0 lets each rank that has joined repeat, in order, every step that
some rank has begun (``Follow``). So all ranks make equally many steps, whatever the method.

A joined rank follows only after all ranks that still have data have confirmed that it has joined.
So a rank that completes a step together with one that follows knows that it does.

Where any rank may be lost, each one that joins does rank 0's part for itself alone.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterable, Iterator
from queue import SimpleQueue
from typing import NamedTuple

TAIL = 256
"""Steps that a rank remembers: how far it may be behind when it joins."""

CONFIRMED = "confirmed"
"""In place of an optimizer's key: all ranks that still have data know that this one has joined."""


class StepReport(NamedTuple):
    """The latest steps of a rank, for rank 0.

    Attributes:
        first: number of the first of these steps; a rank's steps are counted from 1.
        optimizers: key of the optimizer that made each of them.
        joined: how many ranks the sender knows to have joined.
        phase: how often all ranks have joined.
    """

    first: int
    optimizers: tuple[str, ...]
    joined: int
    phase: int


class Joined(NamedTuple):
    """Tells the ranks that still have data that ``rank`` has joined, after its step ``last``."""

    rank: int
    last: int


class Follow(NamedTuple):
    """Tells a rank that has joined to repeat a step of the optimizer with this key."""

    optimizer: str


class ClearCache(NamedTuple):
    """Goes from a rank that is about to join to all ranks; see ``job.horovod_cache``."""

    framework: str


Report = StepReport | ClearCache
"""What a rank tells rank 0, apart from requests for operations."""

Notice = Joined | Follow | ClearCache
"""What rank 0 tells a rank, apart from responses to operations."""


class StepCounter:
    """The steps of one rank; may be used from several threads.

    Attributes:
        count: how many steps this rank has made.
        phase: how often all ranks have joined.
        joined: the last step of each rank that is known to have joined.
        reporting: whether rank 0 wants a report of every step.
        to_follow: keys of the optimizers whose steps this rank must repeat; None ends them.
    """

    def __init__(self) -> None:
        self.joined: dict[int, int] = {}
        self.reporting = False
        self.to_follow: SimpleQueue[str | None] = SimpleQueue()
        self.count, self.phase = 0, 0
        self._lock = threading.Lock()
        self._tail: deque[str] = deque(maxlen=TAIL)

    def add(self, optimizer: str) -> StepReport:
        """Count one more step, by the optimizer with this key; returns the report of it."""
        with self._lock:
            self.count += 1
            self._tail.append(optimizer)
            return StepReport(self.count, (optimizer,), len(self.joined), self.phase)

    def report(self) -> StepReport:
        """All steps that are remembered."""
        with self._lock:
            tail = tuple(self._tail)
            return StepReport(self.count - len(tail) + 1, tail, len(self.joined), self.phase)

    def confirm(self, notice: Joined) -> StepReport:
        """Note that some rank has joined; returns the report that confirms it."""
        self.reporting = True  # First, so that no step falls between this report and the next.
        with self._lock:
            self.joined[notice.rank] = notice.last
        return self.report()

    def restart(self) -> None:
        """All ranks have joined, and have data again."""
        self.reporting = False
        with self._lock:
            self.joined.clear()
            self.phase += 1


class JoinedRanks:
    """Which ranks have joined, which steps there are, and who may follow which.

    Attributes:
        order: the ranks that have joined, in the order in which they did.
        phase: how often all ranks have joined.
    """

    def __init__(self) -> None:
        self.order: list[int] = []
        self.phase = 0
        self._steps: dict[int, str] = {}  # which optimizer made each step
        self._last: dict[int, int] = {}  # each rank's last step, made or followed
        self._confirmed: dict[int, int] = {}
        self._told: set[int] = set()  # who has got ``CONFIRMED``

    def join(self, rank: int, last: int = 0) -> Joined:
        """Note that a rank has joined: after the steps that it has reported, or else ``last``."""
        self.order.append(rank)
        return Joined(rank, self._last.setdefault(rank, last))

    def add(self, rank: int, report: StepReport) -> None:
        """Add a rank's report."""
        if report.phase != self.phase:
            return  # It was sent before the last rank joined.
        # The report of a step may be older than a confirmation that another thread has sent.
        self._confirmed[rank] = max(report.joined, self._confirmed.get(rank, 0))
        for number, optimizer in enumerate(report.optimizers, report.first):
            self._steps.setdefault(number, optimizer)
        if rank not in self.order:
            last = report.first + len(report.optimizers) - 1
            self._last[rank] = max(last, self._last.get(rank, 0))

    def reports(self) -> list[StepReport]:
        """All known steps, to be passed on when a rank is lost."""
        return [StepReport(number, (key,), 0, self.phase) for number, key in self._steps.items()]

    def following(self, busy: Iterable[int]) -> Iterator[tuple[int, Follow]]:
        """For each rank that has joined, its new steps, once all ``busy`` ranks have confirmed."""
        known = min((self._confirmed.get(rank, 0) for rank in busy), default=len(self.order))
        for rank in self.order[:known]:
            if rank not in self._told:
                self._told.add(rank)
                yield rank, Follow(CONFIRMED)
            while (optimizer := self._steps.get(self._last[rank] + 1)) is not None:
                self._last[rank] += 1
                yield rank, Follow(optimizer)

    def finish(self) -> str:
        """Start again; returns an error if some ranks could not follow all steps."""
        self.phase += 1
        last = max(self._steps, default=0)
        behind = [rank for rank in self.order if self._last[rank] < last]
        self.order.clear()
        self._steps.clear()
        self._last.clear()
        self._confirmed.clear()
        self._told.clear()
        if behind:
            return (
                f"join: ranks {behind} were more than {TAIL} steps behind when they joined, and "
                "cannot follow. Give ranks data of more equal length."
            )
        return ""

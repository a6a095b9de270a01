"""Polls flights: the caller does it while it waits, or a thread while the caller computes.

Open MPI transfers data only while it is polled. One thread at a time polls a flight; the flight
passes to another thread only between two polls.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Iterator
from typing import Protocol

from gossip_hvd.engine.collector import collector_paused
from gossip_hvd.failures.interrupts import put_off
from gossip_hvd.failures.waits import Facts, Subject, waiting

Steps = Iterator[Subject]
"""An operation under way: each item is what it waits for, and ``next`` polls it."""

PRECISION = 1 / 64
"""The part of a wait that may pass between two polls: a short wait must not be overslept."""

SHORTEST_PAUSE, LONGEST_PAUSE = 5e-5, 1e-3
"""Seconds between two polls: no sleep is shorter, and sockets hold what travels meanwhile."""

IDLE_PAUSE = 0.05
"""Seconds between two polls while nothing travels; each poll takes time from backward."""

NOTHING = Facts("an exchange is being prepared")


class Polled(Protocol):
    """A flight."""

    @property
    def arrived(self) -> bool:
        """Whether there is nothing more to poll for."""

    @property
    def idle(self) -> bool:
        """Whether it waits for the program, and not for messages."""

    def poll(self) -> bool:
        """Move its messages."""

    def detach_from_engine(self) -> bool:
        """Let go of a deleted engine's tensors; return whether polls can still complete it."""


class Progress(Protocol):
    """Polls late flights until they have arrived."""

    def take(self, flight: Polled) -> None:
        """Poll ``flight`` from now on."""

    def arrived(self, flight: Polled) -> bool:
        """True once ``flight`` may be landed; raises the error of its transfers."""

    def wake(self) -> None:
        """A flight that was idle has more to send."""

    def release(self, flight: Polled) -> None:
        """Release ``flight``, arrived or not: the caller polls it from now on."""

    def close(self) -> None:
        """Stop."""


class CallerProgress:
    """Polls a flight when the caller asks whether it has arrived, for example from a hook."""

    def take(self, flight: Polled) -> None:
        """Nothing to prepare."""

    def arrived(self, flight: Polled) -> bool:
        """Poll once."""
        if not flight.arrived:
            flight.poll()
        return flight.arrived

    def wake(self) -> None:
        """Nobody sleeps."""

    def release(self, flight: Polled) -> None:
        """Nothing to release."""

    def close(self) -> None:
        """Nothing to stop."""


_living: weakref.WeakSet[ThreadProgress] = weakref.WeakSet()


def stop_all() -> None:
    """End the threads of all engines, including those that have been deleted."""
    for progress in list(_living):
        progress.close()


class ThreadProgress:
    """Polls flights in a thread of its own, which sleeps while nothing is in flight."""

    def __init__(self) -> None:
        self._flights: list[Polled] = []
        self._work, self._woken = threading.Event(), threading.Event()
        # Held while the thread polls, so that a flight leaves it between two polls.
        self._polling = threading.Lock()
        self._error: BaseException | None = None
        self._closed = self._retired = False
        self._since = 0.0
        self._thread = threading.Thread(target=self._run, name="gossip-progress", daemon=True)
        self._thread.start()
        _living.add(self)

    def take(self, flight: Polled) -> None:
        """Poll ``flight`` from the thread until it has arrived."""
        with self._polling:
            self._flights.append(flight)
            self._since = time.monotonic()
            self._work.set()
            self.wake()

    def wake(self) -> None:
        """End the thread's long pause."""
        self._woken.set()

    def arrived(self, flight: Polled) -> bool:
        """True once the thread has released the flight."""
        if self._error is not None:
            raise self._error
        return flight.arrived

    def release(self, flight: Polled) -> None:
        """Stop polling ``flight``."""
        with self._polling:
            self._let_go(flight)
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        """End the thread; a flight under way is left where it is."""
        with self._polling:
            self._closed = True
            self._work.set()
            self.wake()
        self._thread.join(timeout=10.0)

    def retire(self) -> None:
        """Finish the flights of a deleted engine, since peers wait for them, and end the thread.

        Python's garbage collector may call this from any thread, including this object's own.
        """
        self._retired = True
        self._work.set()

    def _run(self) -> None:
        while not self._closed:
            self._work.wait()
            used = time.thread_time()
            with self._polling:
                self._woken.clear()
                self._poll()
                idle = bool(self._flights) and all(flight.idle for flight in self._flights)
                if self._retired:
                    self._flights = [
                        flight for flight in self._flights if flight.detach_from_engine()
                    ]
                    if not self._flights:
                        return
            # It always sleeps, so that the program gets the lock.
            time.sleep(max(_pause(self._since, used), SHORTEST_PAUSE))
            if idle and not self._closed:
                self._woken.wait(IDLE_PAUSE)

    def _poll(self) -> None:
        """Poll every flight once."""
        try:
            for flight in tuple(self._flights):
                flight.poll()
                if flight.arrived:
                    self._let_go(flight)
        except BaseException as error:
            self._error = error
            self._flights.clear()
        if not (self._flights or self._retired):
            self._work.clear()

    def _let_go(self, flight: Polled) -> None:
        if flight in self._flights:
            self._flights.remove(flight)


class Operation:
    """An operation and its progress.

    Attributes:
        over: whether it has ended.
        failed: whether it has ended in an error, in the middle of what it did.
    """

    def __init__(self, steps: Steps) -> None:
        self._steps = steps
        self.over = self.failed = False

    def __iter__(self) -> Operation:
        return self

    def __next__(self) -> Subject:
        # An interrupt waits until the operation can be resumed later.
        with put_off():
            try:
                subject = next(self._steps)
            except StopIteration:
                self.over = True
            except BaseException:
                self.failed = True
                raise
        if self.over:
            raise StopIteration
        return subject


def drive(steps: Steps) -> None:
    """Run an operation to its end; the watch sees all that it waits for.

    Raises:
        StallError: names rank, round, segment and peer of the first message that is missing.
    """
    last = -1
    since, used = time.monotonic(), time.thread_time()
    with waiting(NOTHING) as wait, collector_paused():
        for subject in steps:
            # After so long a poll the processor is the limit, and a sleep would delay the peer too.
            if time.thread_time() - used >= LONGEST_PAUSE:
                since = time.monotonic()
            wait.subject = subject
            before, last = last, subject.moved()
            if last == before:
                wait.check()
                if (seconds := _pause(since, used)) >= SHORTEST_PAUSE:
                    time.sleep(seconds)
                else:
                    os.sched_yield()
            used = time.thread_time()


def _pause(since: float, used: float) -> float:
    """Seconds until the next poll of a wait; none after a long poll, which has moved many bytes.

    Args:
        since: when the wait began.
        used: this thread's processor time before its last poll; a wait for a core is no work.
    """
    return min(PRECISION * (time.monotonic() - since), LONGEST_PAUSE) - (time.thread_time() - used)

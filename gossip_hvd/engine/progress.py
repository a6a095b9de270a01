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

from gossip_hvd.failures.collector import collector_paused
from gossip_hvd.failures.interrupts import put_off
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.failures.waits import Facts, Subject, waiting

Steps = Iterator[Subject]
"""An operation under way: each item is what it waits for, and ``next`` polls it."""

PRECISION = 1 / 16
"""The part of a wait that may pass between two polls: a short wait must not be overslept."""

SHORTEST_PAUSE, LONGEST_PAUSE = 5e-5, 1e-3
"""Seconds between two polls: no sleep is shorter, and sockets hold what travels meanwhile."""

IDLE_PAUSE = 0.05
"""Seconds between two polls while nothing travels; each poll takes time from backward."""

NOTHING = Facts("an exchange is being prepared")


class Polled(Protocol):
    """The members of a ``Flight`` that are needed to poll it."""

    @property
    def arrived(self) -> bool:
        """Whether all messages of the flight are complete, so that it needs no more polls."""

    @property
    def idle(self) -> bool:
        """Whether the flight waits for the program to admit chunks, and not for messages."""

    @property
    def poll_interval(self) -> float:
        """Seconds by which a poll may be late without delaying the flight; 0 if it is urgent."""

    def poll(self) -> bool:
        """Start and test the transfers of the flight, without blocking."""

    def detach_from_engine(self) -> bool:
        """Release the tensors of a deleted engine; return whether the flight can still finish."""


class Progress(Protocol):
    """Polls flights while the program computes, until all their messages are complete.

    Attributes:
        continuous: whether it also polls while the program waits for something else, such as a
            collective. Only then may a step leave its sends to it: a receiver might never get them.
        cpu_seconds: the processor time that a thread of its own has spent on polls.
    """

    continuous: bool
    cpu_seconds: float

    def take(self, flight: Polled) -> None:
        """Poll ``flight`` from now on."""

    def arrived(self, flight: Polled) -> bool:
        """Return whether ``flight`` may be applied; raise the error of a failed transfer."""

    def wake(self) -> None:
        """Resume frequent polls, since a flight that was idle has more to send."""

    def release(self, flight: Polled) -> None:
        """Stop polling ``flight``, arrived or not; the caller polls it from now on."""

    def close(self) -> None:
        """Stop polling all flights."""


class CallerProgress:
    """Polls a flight when the caller asks whether it has arrived, for example from a hook."""

    continuous = False
    cpu_seconds = 0.0

    def take(self, flight: Polled) -> None:
        """Do nothing: ``arrived`` polls the flight."""

    def arrived(self, flight: Polled) -> bool:
        """Poll ``flight`` once; return whether all its messages are complete."""
        if not flight.arrived:
            flight.poll()
        return flight.arrived

    def wake(self) -> None:
        """Do nothing: there is no thread to wake."""

    def release(self, flight: Polled) -> None:
        """Do nothing: the caller polls the flight already."""

    def close(self) -> None:
        """Do nothing: there is no thread to stop."""


_threads: weakref.WeakSet[ThreadProgress] = weakref.WeakSet()


def stop_all() -> None:
    """End the threads of all engines, including those that have been deleted."""
    for progress in list(_threads):
        progress.close()


class ThreadProgress:
    """Polls flights in a thread of its own, which sleeps while nothing is in flight.

    Each poll takes the GIL from the program, and nobody waits for these flights. So the thread
    polls only every ``LONGEST_PAUSE``, unless bytes flow all the time.
    """

    continuous = True
    cpu_seconds = 0.0

    def __init__(self) -> None:
        self._flights: list[Polled] = []
        self._work, self._woken = threading.Event(), threading.Event()
        # Held while the thread polls, so that a flight leaves it between two polls.
        self._polling = threading.Lock()
        self._error: BaseException | None = None
        self._closed = self._retired = False
        self._thread = start_thread("progress", self._run)
        _threads.add(self)

    def take(self, flight: Polled) -> None:
        """Poll ``flight`` from the thread until it has arrived."""
        with self._polling:
            self._flights.append(flight)
            self._work.set()
            self.wake()

    def wake(self) -> None:
        """End the thread's long pause."""
        self._woken.set()

    def arrived(self, flight: Polled) -> bool:
        """Return whether all messages of ``flight`` are complete; raise the thread's error."""
        if self._error is not None:
            raise self._error
        return flight.arrived

    def release(self, flight: Polled) -> None:
        """Stop polling ``flight``."""
        with self._polling:
            self._remove_flight(flight)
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
        # That thread, and one that closes it, may be inside the event's lock.
        if not self._closed and threading.current_thread() is not self._thread:
            self._work.set()

    def _run(self) -> None:
        while not self._closed:
            self._work.wait()
            cpu_time = time.thread_time()
            with self._polling:
                self._woken.clear()
                self._poll()
                pause = min(map(_pause_for, self._flights), default=0.0)
                if self._retired:
                    self._flights = [
                        flight for flight in self._flights if flight.detach_from_engine()
                    ]
                    if not self._flights:
                        return
            polled = time.thread_time() - cpu_time
            self.cpu_seconds += polled
            # It always sleeps, so that the program gets the lock; a long pause is that sleep.
            if not pause or self._woken.is_set():
                time.sleep(max(LONGEST_PAUSE - polled, SHORTEST_PAUSE))
            if pause and not self._closed:
                self._woken.wait(pause)

    def _poll(self) -> None:
        """Poll every flight once."""
        try:
            for flight in tuple(self._flights):
                flight.poll()
                if flight.arrived:
                    self._remove_flight(flight)
        except BaseException as error:
            self._error = error
            self._flights.clear()
        if not (self._flights or self._retired):
            self._work.clear()

    def _remove_flight(self, flight: Polled) -> None:
        if flight in self._flights:
            self._flights.remove(flight)


def _pause_for(flight: Polled) -> float:
    """Return for how long a thread may leave a flight alone, unless it is woken; 0 for not long."""
    return IDLE_PAUSE if flight.idle else min(flight.poll_interval, IDLE_PAUSE)


class Operation:
    """Wraps the generator of an operation, defers interrupts in it, and records how it ended.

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
    """Run an operation to its end, and tell the watchdog what it is waiting for.

    Raises:
        StallError: names rank, round, segment and peer of the first message that is missing.
    """
    last = -1
    since, cpu_time = time.monotonic(), time.thread_time()
    with waiting(NOTHING) as wait, collector_paused():
        for subject in steps:
            # After so long a poll the processor is the limit, and a sleep would delay the peer too.
            if time.thread_time() - cpu_time >= LONGEST_PAUSE:
                since = time.monotonic()
            wait.subject = subject
            before, last = last, subject.moved()
            if last == before:
                wait.check()
                if (seconds := _seconds_to_sleep(since, cpu_time)) >= SHORTEST_PAUSE:
                    time.sleep(seconds)
                else:
                    os.sched_yield()
            cpu_time = time.thread_time()


def _seconds_to_sleep(since: float, cpu_time: float) -> float:
    """Return the time until the next poll; none after a long poll, which has moved many bytes.

    Args:
        since: when the wait began.
        cpu_time: this thread's processor time before its last poll; a wait for a core is no work.
    """
    interval = min(PRECISION * (time.monotonic() - since), LONGEST_PAUSE)
    return interval - (time.thread_time() - cpu_time)

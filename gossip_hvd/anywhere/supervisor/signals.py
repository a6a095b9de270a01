"""Receives the signals of ``run``, and finds out whether the program has received them too.

A terminal or ``kill`` signals ``run`` alone, which must forward the signal. A scheduler such as
Slurm signals every process of the job, and a forwarded signal would run the program's handler a
second time. So a *witness* process, which has a session of its own as the program has, reports the
signals that reach it.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from types import FrameType
from typing import Any

from gossip_hvd.anywhere.rendezvous.launching.attendant import WARNING_SIGNALS

ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
"""After these signals the program is not restarted."""

BROADCAST_SECONDS = 0.5
"""A scheduler signals all processes within this time, for which a signal is therefore held."""

WITNESS = """
for number; do trap "echo $number; again=1" $number; done
again=1
while [ $again ]; do again=; read line; done
"""
"""Prints the number of each signal in its arguments when it arrives, until its input ends."""


class Signals:
    """Handles the signals of this process inside a ``with``; under nohup, SIGHUP stays ignored.

    Attributes:
        received: all signals so far, in their order.
    """

    def __init__(self) -> None:
        self.received: list[int] = []
        self._held: list[tuple[int, float]] = []  # with the times of their arrival
        self._witnessed_at: dict[int, float] = {}
        self._previous_handlers: dict[int, Any] = {}

    def __enter__(self) -> Signals:
        numbers = [*ENDING, *WARNING_SIGNALS]
        if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
            numbers.remove(signal.SIGHUP)
        self._previous_handlers = {one: signal.signal(one, self._receive) for one in numbers}
        self._witness = subprocess.Popen(
            ["/bin/sh", "-c", WITNESS, "witness", *(f"{one:d}" for one in numbers)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        assert self._witness.stdout is not None
        self._reports = self._witness.stdout
        os.set_blocking(self._reports.fileno(), False)
        return self

    def __exit__(self, *_: object) -> None:
        with self._witness:
            self._witness.kill()
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    @property
    def ending(self) -> int | None:
        """The first signal that has asked ``run`` to end, if any has."""
        return next((one for one in self.received if one in ENDING), None)

    def take_undelivered(self) -> Iterator[int]:
        """Yield each signal once that has reached ``run`` but not the program; call it often."""
        now = time.monotonic()
        for word in (self._reports.read() or b"").split():
            self._witnessed_at[int(word)] = now
        while self._held and now >= self._held[0][1] + BROADCAST_SECONDS:
            number, arrived_at = self._held.pop(0)
            if self._witnessed_at.get(number, float("-inf")) < arrived_at - BROADCAST_SECONDS:
                yield number

    def _receive(self, number: int, frame: FrameType | None) -> None:
        # A hang-up comes from the shell and from the kernel, and ``timeout`` signals twice too.
        if number == signal.SIGINT or number not in dict(self._held):
            self.received.append(number)
            self._held.append((number, time.monotonic()))

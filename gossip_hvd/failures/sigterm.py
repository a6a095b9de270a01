"""On SIGTERM, as batch systems send it: all ranks stop after the same step, save, and leave.

A rank that receives SIGTERM tells rank 0, which asks every rank for the number of its present step.
The largest of these numbers is the last step of the job; until a rank knows it, the rank does not
go beyond the step that it has named. So no rank waits for one that has stopped. These messages
travel with the watch's, twice a second.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from gossip_hvd.failures.messages import Mailbox
from gossip_hvd.failures.signals import give_back, take
from gossip_hvd.failures.waits import Facts, waiting

LOOK = 0.1
"""Seconds between two checks of a rank that waits for the number of the last step."""

EXIT = 128 + signal.SIGTERM
"""Exit code of a rank that has ended on SIGTERM."""


class Terminator:
    """Agrees with all other ranks on the last step.

    Args:
        rank: in the world.
        size: of the world.
        mailbox: sends messages; ``hear`` is given those of ``KINDS``.

    Attributes:
        step: steps that this rank has completed.
        callbacks: run after the last step, in order.
    """

    KINDS = ("terminate", "report", "within", "until")

    def __init__(self, rank: int, size: int, mailbox: Mailbox) -> None:
        self.step = 0
        self.callbacks: list[Callable[[], None]] = []
        self._rank, self._size, self._mailbox = rank, size, mailbox
        self._signal_came = self._reported = False
        self._steps: dict[int, int] = {}  # on rank 0: the present step of every rank
        self._bound: int | None = None  # this rank's step when it was asked: it goes no further
        self._last: int | None = None  # the last step of the job
        self._moving = threading.Lock()

    def listen(self, callback: Callable[[], None]) -> None:
        """Handle SIGTERM; ``callback`` runs after the last step. In the main thread."""
        if not self.callbacks:
            take(signal.SIGTERM, self._signalled)
        if callback not in self.callbacks:
            self.callbacks.append(callback)

    def forget(self, callback: Callable[[], None]) -> None:
        """Restore the handler of SIGTERM once no callback is left; in the main thread."""
        self.callbacks.remove(callback)
        if not self.callbacks:
            give_back(signal.SIGTERM, self._signalled)

    def close(self) -> None:
        """Restore the previous handler of SIGTERM; in the main thread."""
        if self.callbacks:
            self.callbacks.clear()
            give_back(signal.SIGTERM, self._signalled)

    def stepped(self) -> None:
        """One more step is complete on this rank.

        Raises:
            SystemExit: after the last.
        """
        with self._moving:
            self.step += 1
            bound = self._bound
        if bound is None:
            return
        text = f"rank {self._rank} waits for all ranks to say which step they are in"
        with waiting(Facts(text)) as wait:
            while self._last is None:
                wait.check()
                threading.Event().wait(LOOK)
        if self.step >= self._last:
            for callback in self.callbacks:
                callback()
            raise SystemExit(EXIT)

    def look(self) -> None:
        """From the watch's thread: tell rank 0 that the signal's handler has been called."""
        if self._signal_came and not self._reported:
            self._reported = True
            self._send([0], "terminate")

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """From the watch's thread: a message has come."""
        number = message.get("step")
        step = number if isinstance(number, int) else 0
        match message["kind"]:
            case "terminate" if self._rank == 0 and not self._steps:
                self._steps[0] = self._bind()
                self._send(range(1, self._size), "report")
                self._announce_last_step()
            case "report":
                self._send([0], "within", step=self._bind())
            case "within":
                self._steps[sender] = step
                self._announce_last_step()
            case "until":
                self._last = step

    def _bind(self) -> int:
        """The number of this rank's present step, beyond which it does not go from now on."""
        with self._moving:
            self._bound = self.step + 1
            return self._bound

    def _announce_last_step(self) -> None:
        if len(self._steps) == self._size:
            last = max(self._steps.values())
            self._send(range(1, self._size), "until", step=last)
            self._last = last

    def _send(self, ranks: Any, kind: str, **content: Any) -> None:
        others = [rank for rank in ranks if rank != self._rank]
        self._mailbox.send(others, kind, **content)
        if 0 in ranks and self._rank == 0:
            self.hear(0, {"kind": kind, **content})

    def _signalled(self, number: int, frame: FrameType | None) -> None:
        # The watch's thread sends the message: the main thread may hold the mailbox's lock now.
        self._signal_came = True

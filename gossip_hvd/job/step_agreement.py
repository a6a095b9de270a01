"""Finds the next point of a training loop at which all ranks can act together, without a barrier.

All ranks pass the same points, such as the ends of their steps, but some are ahead of others. When
one rank wants to act, for example to save a checkpoint, every rank i names the first point pᵢ that
it has not left yet, and does not leave that point before it knows

    T = maxᵢ pᵢ .

All ranks act at T. If all of them want to act at the same point, T is that point. A rank that is
computing, or that waits for a message, answers from its watchdog's thread. The maximum is an
operation of all ranks, so in a fault-tolerant job all survivors get the same T. While no rank
wants anything, no message is sent.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import Any, ClassVar

import numpy as np

from gossip_hvd.collectives.named import Handle
from gossip_hvd.errors import GossipError
from gossip_hvd.job.context import Session

REMEMBERED = 4
"""The number of finished agreements to which a late question may still refer."""


class StepAgreement:
    """One rank's part in all agreements of a job.

    Args:
        current: the running session.

    Attributes:
        number: counts the agreements; a node that joins takes over the number of the others.
    """

    KINDS: ClassVar[tuple[str, ...]] = ("which point",)

    def __init__(self, current: Session) -> None:
        self.number = 0
        self._session = current
        self._point = 0  # counted from the last agreement on
        self._answers: dict[int, Handle] = {}
        self._lock = threading.Lock()
        current.watch.add_listener(self)

    def reach(self, *, wanted: bool) -> bool:
        """Pass the next point, and return whether all ranks act at it.

        Args:
            wanted: whether this rank wants to act. It must say so again until the result is True.
        """
        with self._lock:
            self._point += 1
            if wanted:
                self._answer(self.number, self._point)
            answer = self._answers.get(self.number)
        if answer is None or self._point < answer.wait()[0][0]:
            return False
        self.restart()
        return True

    def restart(self) -> None:
        """Forget an agreement that is under way; all ranks call this at the same point."""
        with self._lock:
            self.number, self._point = self.number + 1, 0
            self._answers.pop(self.number - REMEMBERED - 1, None)

    def look(self, now: float) -> None:
        """Ask again while answers are missing: the rank that has asked first may be lost."""
        with self._lock:
            for number, answer in self._answers.items():
                if not answer.done:
                    self._ask_all(number)

    def hear(self, sender: int, message: dict[str, Any]) -> None:
        """Answer another rank's question, on the watchdog's thread."""
        number = message.get("number")
        with self._lock, suppress(GossipError):  # This rank's program may have ended.
            if isinstance(number, int) and number >= self.number - REMEMBERED:
                self._answer(number, self._point + 1 if number == self.number else 1)

    def _answer(self, number: int, point: int) -> None:
        if number not in self._answers:
            mine, name = np.array([point], np.int64), f"the step of decision {number}"
            submit = self._session.operations.submit
            self._answers[number] = submit("allreduce", name, [mine], [(1,)], [mine], op="max")
            self._ask_all(number)

    def _ask_all(self, number: int) -> None:
        watch = self._session.watch
        others = [r for node in self._session.terminator.nodes() for r in node if r != watch.rank]
        watch.mailbox.send(others, "which point", number=number)

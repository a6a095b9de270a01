"""Gives a machine that returns the objects that the job has exchanged before its training.

Until it has joined, the collectives of such a machine reach only its own ranks. But ``hvd.rank()``
is already its number in the job, so a script that makes an object on rank 0 and broadcasts it would
get nothing there. So the job keeps these results, and a returning machine gets them at ``init``.
"""

from __future__ import annotations

import base64
import inspect
import os
from collections import Counter
from collections.abc import Callable

from gossip_hvd import messages
from gossip_hvd.advice import either

LARGEST = 1 << 22
"""The number of bytes that the job keeps; its answer to a new node has a limit."""

LIBRARIES = ("gossip_hvd", "torch")
"""Packages whose frames may lie between the script and a collective."""


class StartupResults:
    """The results of collectives on objects, by the line of the script that has called them.

    Args:
        kept: those of the running job, on a machine that returns; each is a list of Base64 texts.
        is_joining: tells whether this machine has returned, and does not take part yet.
        has_begun: tells whether the training has begun.
    """

    def __init__(
        self,
        kept: dict[str, list[str]],
        is_joining: Callable[[], bool],
        has_begun: Callable[[], bool],
    ) -> None:
        self.kept = kept
        self._is_joining, self._has_begun = is_joining, has_begun
        self._calls: Counter[str] = Counter()

    def exchange(self, what: str, collective: Callable[[], list[bytes]]) -> list[bytes]:
        """Return the result of a collective; on a machine that returns, the job's earlier one."""
        if self._has_begun() and not self._is_joining():
            return collective()
        place = f"{what} {_calling_line()}"
        self._calls[place] += 1
        key = f"{place} {self._calls[place]}"
        if self._is_joining():
            if key in self.kept:
                return [base64.b64decode(text) for text in self.kept[key]]
            self.warn_if_local(what)
            return collective()
        result = collective()
        held = sum(len(text) for texts in self.kept.values() for text in texts)
        if held + sum(map(len, result)) <= LARGEST:  # Another thread reads the dictionary.
            self.kept = self.kept | {key: [base64.b64encode(data).decode() for data in result]}
        return result

    def warn_if_local(self, what: str) -> None:
        """Say once that a collective of the script does not reach the other machines yet."""
        if self._is_joining():
            advice = either(
                horovod="exchange it by broadcast_object or allgather_object",
                attach="let all machines reach this line before their training begins",
            )
            messages.warn(
                f"local collective: {what}",
                f"{what} at {_calling_line()}: this machine has not joined the running job yet, so "
                "only its own ranks take part, whatever the size of the job. If the value must be "
                f"the job's, {advice}.",
                once=True,
            )


def _calling_line() -> str:
    """Return the file name and the line of the innermost caller that is not in ``LIBRARIES``."""
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__", "").partition(".")[0] in LIBRARIES:
        frame = frame.f_back
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}" if frame else ""

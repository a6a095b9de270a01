"""Adds up how long the user's script waits in its own operations over all ranks, by its lines.

An operation is the script's if the script has called it by name, as ``hvd.allreduce``. Those that
this library makes for itself, in a callback or a layer for example, are not counted.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple

from gossip_hvd.failures.waits import seconds_waited

OPERATION = re.compile(
    r"(grouped_)?(all_?reduce|allgather|alltoall|broadcast|reducescatter)(_|_object)?"
    r"|barrier|synchronize"
)
"""The names of the public functions that wait for all ranks."""

FRAMEWORKS = ("torch", "tensorflow", "keras", "tf_keras")
"""Packages whose frames may lie between those of the script and of this library."""

LONGEST_PATH = 160
"""A longer path loses its beginning, since lines are sent in short messages."""

_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep


class CallTotal(NamedTuple):
    """The calls that one line has made, and the seconds that they took."""

    calls: int = 0
    seconds: float = 0.0


class ScriptCalls:
    """The script's operations over all ranks, on this rank.

    Args:
        clock: seconds.
        announced: returns the seconds of all waits that the watchdog has been told of.

    Attributes:
        clock: as given.
        totals: by line, since the job began.
        begun: counts the calls; also those that a graph is given, while it is traced.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        announced: Callable[[], float] = seconds_waited,
    ) -> None:
        self.clock, self._announced, self._unannounced = clock, announced, 0.0
        self.totals: dict[str, CallTotal] = {}
        self.begun = 0

    def seconds_waited(self) -> float:
        """Return how long this rank has waited for others, in these calls and elsewhere."""
        return self._announced() + self._unannounced

    @contextlib.contextmanager
    def timed(self, line: str | None = None) -> Iterator[None]:
        """Count the time within it as one call of the script, if the script has made it.

        Args:
            line: from ``script_line``, if the script is not on this thread's stack.
        """
        line = script_line(_stack()) if line is None else line
        if not line:
            yield
            return
        self.begun += 1
        began, announced = self.clock(), self._announced()
        yield
        self.add(line, self.clock() - began, self._announced() - announced)

    def add(self, line: str, seconds: float, announced: float = 0.0) -> None:
        """Count a call of this line; the watchdog has been told of ``announced`` of its seconds."""
        self._unannounced += max(0.0, seconds - announced)
        before = self.totals.get(line, CallTotal())
        self.totals[line] = CallTotal(before.calls + 1, before.seconds + seconds)


def script_line(frames: Iterable[tuple[str, int, str]]) -> str:
    """Return a text such as ``"train.py:7 (allreduce)"``; empty if the call is the library's own.

    Args:
        frames: file, line and function of each frame of a stack, the innermost first.
    """
    called = ""
    for file, line, function in frames:
        if file.startswith(_PACKAGE):
            called = function
        elif not _is_of_a_framework(file):
            is_operation = OPERATION.fullmatch(called)
            return f"{file[-LONGEST_PATH:]}:{line} ({called})" if is_operation else ""
    return ""


def _stack() -> Iterator[tuple[str, int, str]]:
    for frame, line in traceback.walk_stack(sys._getframe(1)):
        yield frame.f_code.co_filename, line, frame.f_code.co_name


@lru_cache(maxsize=256)
def _is_of_a_framework(file: str) -> bool:
    files = (getattr(sys.modules.get(name), "__file__", None) for name in FRAMEWORKS)
    folders = tuple(os.path.dirname(one) + os.sep for one in files if one)
    return file == contextlib.__file__ or file.startswith(folders)

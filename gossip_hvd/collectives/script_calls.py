"""Counts the operations over all ranks that the user's script begins.

An operation is the script's if the script has called it by name, as ``hvd.allreduce``. Those that
this library makes for itself, in a callback or a layer for example, are not counted.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import traceback
from collections.abc import Iterable, Iterator
from functools import lru_cache

OPERATION = re.compile(
    r"(grouped_)?(all_?reduce|allgather|alltoall|broadcast|reducescatter)(_|_object)?"
    r"|barrier|synchronize"
)
"""The names of the public functions that wait for all ranks."""

FRAMEWORKS = ("torch", "tensorflow", "keras", "tf_keras")
"""Packages whose frames may lie between those of the script and of this library."""

_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep


class ScriptCalls:
    """The script's operations over all ranks, on this rank.

    Attributes:
        begun: counts the calls; also those that a graph is given, while it is traced.
    """

    def __init__(self) -> None:
        self.begun = 0

    def count(self) -> None:
        """Count the operation that this thread begins, if the script has called it."""
        self.begun += is_called_by_script(_stack())


def is_called_by_script(frames: Iterable[tuple[str, str]]) -> bool:
    """Return whether the outermost function of this library on a stack is an operation.

    Args:
        frames: file and function of each frame, the innermost first.
    """
    called = ""
    for file, function in frames:
        if file.startswith(_PACKAGE):
            called = function
        elif not _is_of_a_framework(file):
            return bool(OPERATION.fullmatch(called))
    return False


def _stack() -> Iterator[tuple[str, str]]:
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        yield frame.f_code.co_filename, frame.f_code.co_name


@lru_cache(maxsize=256)
def _is_of_a_framework(file: str) -> bool:
    files = (getattr(sys.modules.get(name), "__file__", None) for name in FRAMEWORKS)
    folders = tuple(os.path.dirname(one) + os.sep for one in files if one)
    return file == contextlib.__file__ or file.startswith(folders)

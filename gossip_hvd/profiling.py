"""Shows the parts of a step as named ranges in the trace of a framework's profiler or of Nsight.

The PyTorch adapter connects ``torch.profiler`` and NVTX (``torch/core/operations/profiler.py``).
Other programs get NVTX ranges from NVIDIA's package ``nvtx``. While no profiler records, no range
is made. ``observe/`` has this library's own measurements, which need no profiler.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import NamedTuple, ParamSpec, TypeVar

REDUCE, PREDICT, MIX = "gossip_hvd::reduce", "gossip_hvd::predict", "gossip_hvd::mix"
ROUND, WAIT = "gossip_hvd::round", "gossip_hvd::wait"

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


class Profiler(NamedTuple):
    """What receives the ranges.

    Attributes:
        is_recording: whether the calling thread is profiled now.
        open_range: makes a range of this name, which the same thread enters and leaves.
    """

    is_recording: Callable[[], bool]
    open_range: Callable[[str], AbstractContextManager[object]]


def is_under_nsight() -> bool:
    """Whether a tool that collects NVTX ranges, such as ``nsys profile``, started this process."""
    return bool(os.environ.get("NVTX_INJECTION64_PATH"))


def default_profiler() -> Profiler:
    """NVTX under Nsight, if the package ``nvtx`` is installed; else one that never records."""
    if is_under_nsight() and importlib.util.find_spec("nvtx"):
        return Profiler(lambda: True, importlib.import_module("nvtx").annotate)
    return Profiler(lambda: False, nullcontext)


_profiler = default_profiler()


def use_profiler(profiler: Profiler) -> None:
    """Send all later ranges of this process to this profiler."""
    global _profiler
    _profiler = profiler


def in_range(name: str) -> Callable[[Callable[Arguments, Result]], Callable[Arguments, Result]]:
    """Make a decorator that shows each call of a function as a range; not for generators."""

    def decorate(function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
        @functools.wraps(function)
        def profiled(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
            if not _profiler.is_recording():
                return function(*args, **kwargs)
            with _profiler.open_range(name):
                return function(*args, **kwargs)

        return profiled

    return decorate


def drive_in_ranges(drive: Callable[[Iterator[Result]], None], steps: Iterator[Result]) -> None:
    """Run an operation of the engine in ``ROUND``, and from its first pause on in ``WAIT``.

    A range for each pause would fill a trace with thousands. So chunks that arrive during the wait
    are mixed inside ``WAIT``, and the wait itself is that range's self time.

    Args:
        drive: polls an operation until it has ended.
        steps: the operation, which yields whenever it has to wait.
    """
    if not _profiler.is_recording():
        drive(steps)
        return
    with _profiler.open_range(ROUND), ExitStack() as ranges:
        drive(_opening_wait(steps, ranges))


def _opening_wait(steps: Iterator[Result], ranges: ExitStack) -> Iterator[Result]:
    for pauses, subject in enumerate(steps):
        if not pauses:
            ranges.enter_context(_profiler.open_range(WAIT))
        yield subject

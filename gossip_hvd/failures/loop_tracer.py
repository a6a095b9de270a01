"""Finds the moments at which a loop of the running program has finished a pass.

It uses ``sys.settrace``, as a debugger does, and only on the frames that were on the stack at a
marked event. A jump back to or before the place of an event ends a pass of a loop around it.
"""

from __future__ import annotations

import ctypes
import dis
import os
import sys
import threading
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

from gossip_hvd.failures.collector import frame_of_thread

_OURS = f"{Path(__file__).parent.parent}{os.sep}"

_BY_OPCODE = sys.version_info[:2] == (3, 12)
"""If a loop has one line, Python 3.12 passes what its line event raises to no ``finally`` of that
frame. The opcode event of the same instruction, which follows, is safe."""


class LoopTracer:
    """Calls a function between two passes of every loop in which events were marked.

    Args:
        between_passes: is given the events of the pass, in their order. It runs on the loop's
            thread, and what it raises is raised in the loop.
    """

    def __init__(self, between_passes: Callable[[list[Any]], None]) -> None:
        self.between_passes: Callable[[list[Any]], None] | None = between_passes
        self._before = sys.gettrace()

    def mark(self, event: object, thread: int) -> None:
        """Note an event in all loops that this thread is in; the caller may be another thread.

        Backward on a GPU and TensorFlow's graphs call from other threads, while the loop waits.
        """
        frame = frame_of_thread(thread)
        while frame is not None:
            if not frame.f_code.co_filename.startswith(_OURS):
                if not (isinstance(frame.f_trace, _Frame) and frame.f_trace.tracer is self):
                    frame.f_trace, frame.f_trace_opcodes = _Frame(self), _BY_OPCODE
                frame.f_trace.mark(event, frame.f_lasti)
            frame = frame.f_back
        if thread == threading.get_ident():
            _start_tracing()
        elif thread == threading.main_thread().ident:
            ctypes.pythonapi.Py_AddPendingCall(_START_TRACING, None)

    def close(self) -> None:
        """Call the function no more, and give tracing back to whoever had it."""
        self.between_passes = None
        if sys.gettrace() is _ignore_new_frames:
            sys.settrace(self._before)


class _Frame:
    """The trace function of one frame."""

    def __init__(self, tracer: LoopTracer) -> None:
        self.tracer, self._at = tracer, -1
        self._log: list[tuple[int, object]] = []  # offsets of events, and with None of loop heads
        self._finished: list[object] = []  # events of a pass that has not been reported

    def mark(self, event: object, offset: int) -> None:
        self._log.append((offset, event))
        self._at = offset

    def __call__(self, frame: FrameType, kind: str, _: object) -> _Frame:
        if self.tracer.between_passes is None:
            return self
        if kind == "line":
            before, self._at = self._at, frame.f_lasti
            head = self._at if self._at <= before else _heads(frame.f_code).get(self._at)
            if head is not None and (events := self._since(head)):
                self._log.append((head, None))
                self._finished = events
        if self._finished and kind == ("opcode" if _BY_OPCODE else "line"):
            events, self._finished = self._finished, []
            self.tracer.between_passes(events)
        return self

    def _since(self, head: int) -> list[object]:
        """The events in the loop that begins here, since it or an outer loop began a pass."""
        events = []
        for offset, event in reversed(self._log):
            if offset < head or (offset == head and event is None):
                break
            if event is not None:
                events.append(event)
        return events[::-1]


@cache
def _heads(code: CodeType) -> dict[int, int]:
    """For the offsets at which a pass ends before its jump back, where that jump leads.

    Before Python 3.14 the test of a ``while`` is repeated below its body. It belongs to the next
    pass: it may fetch a batch. Python 3.14 reports a loop of one line at the jump itself.
    """
    lines = {at: line for start, stop, line in code.co_lines() for at in range(start, stop)}
    heads = {}
    for jump in dis.get_instructions(code):
        if jump.opcode in (*dis.hasjrel, *dis.hasjabs) and jump.argval <= jump.offset:
            if jump.opname == "JUMP_BACKWARD":
                heads[jump.offset] = jump.argval
            at = jump.offset
            while (lines.get(at) or 0) < (lines.get(jump.argval) or 0):
                heads[at], at = jump.argval, at - 2
    return heads


def _ignore_new_frames(*_: object) -> None:
    """Python traces a frame only while its thread has a trace function."""


def _start_tracing(_: object = None) -> int:
    sys.settrace(_ignore_new_frames)
    return 0


_START_TRACING = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(_start_tracing)

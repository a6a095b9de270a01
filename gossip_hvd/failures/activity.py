"""What this rank is doing: for other ranks that ask, and for its record."""

from __future__ import annotations

import sys
import sysconfig
import threading
import traceback
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Protocol

from gossip_hvd.failures.collector import frame_of_thread
from gossip_hvd.failures.events import ByteCounts, TransferLog
from gossip_hvd.failures.waits import THE_JOB, Calls, Facts, Wait, current_waits, facts_of

DEBUGGERS = ("bdb.py", "pdb.py", "pydevd.py", "pydevd_frame.py")
"""Files of Python's own debugger, and of the debugger that editors use."""

COLLECTIVES = ("torch.distributed.", "horovod.")
"""Modules whose functions block only to wait for other ranks."""

_OURS = str(Path(__file__).parent.parent)  # the whole package
_FOREIGN = tuple({_OURS, *(sysconfig.get_paths()[name] for name in ("stdlib", "purelib"))})


class BackgroundRounds(Protocol):
    """Runs a model's round while the program is blocked in a collective."""

    def may_run(self) -> str:
        """The model's key if one of its rounds may begin without the program; else empty."""


class Activity:
    """What this rank is doing.

    Args:
        rank: in the world.
        size: of the world; 0 if this rank has no number yet, so that it writes no record.
        host: name of this machine.

    Attributes:
        node: this rank's node; -1 before nodes are known.
        left: True once this rank trains no more.
        recorders: of the models that gossip.
        calls: what else this rank does together with others.
        operations: count the steps and the named operations over all ranks; empty in ``join``.
        skipping: for each model, what may run the round of a skipped step in the background.
    """

    def __init__(self, rank: int, size: int, host: str) -> None:
        self.rank, self.size, self.host = rank, size, host
        self.node, self.left = -1, False
        self.recorders: weakref.WeakSet[TransferLog] = weakref.WeakSet()
        self.calls: weakref.WeakSet[Calls] = weakref.WeakSet()
        self.operations: tuple[Calls, ...] = ()
        self.skipping: weakref.WeakSet[BackgroundRounds] = weakref.WeakSet()
        self._byte_counts: list[ByteCounts] = []

    def add_recorder(self, recorder: TransferLog) -> None:
        """Register a model's transfers; its bytes still count after the model is deleted."""
        self.recorders.add(recorder)
        self._byte_counts.append(recorder.byte_counts)

    def bytes_sent(self) -> int:
        """Return the bytes that all models of this rank have sent to other nodes."""
        return sum(counts.sent for counts in self._byte_counts)

    def bytes_received(self) -> int:
        """Return the bytes that all models of this rank have received from other nodes."""
        return sum(counts.received for counts in self._byte_counts)

    def state(self) -> str:
        """One of ``record.STATES``."""
        if self.left:
            return "left"
        if in_debugger():
            return "paused"
        return "waiting" if current_waits() else "computing"

    def is_busy(self) -> bool:
        """Whether the program works by itself: it waits neither here nor in another library."""
        innermost = next(_frames(), None)
        module = innermost.f_globals.get("__name__", "") if innermost else ""
        return self.state() == "computing" and not module.startswith(COLLECTIVES)

    def begun(self, wait: Wait | None = None, facts: Facts | None = None) -> dict[str, int]:
        """By key, the last exchange or call that this rank has begun.

        Left out is what another thread may begin during this wait, which is then no deadlock.
        A rank in ``join`` may serve a step in ways that it does not count.
        """
        is_main = wait is not None and wait.thread == threading.main_thread().ident
        is_operation = bool(facts and facts.partners)
        if is_operation and not is_main:
            return {}
        if facts and facts.follows:
            return {calls.key: calls.begun for calls in self.calls if calls.key == THE_JOB}
        skipped = {one.may_run() for one in self.skipping} if is_operation else set()
        found = {one.key: one.flights for one in self.recorders if one.key not in skipped}
        found |= {calls.key: calls.begun for calls in self.calls}
        if is_main:
            found |= {calls.key: calls.begun for calls in self.operations}
        return found

    def answer(self, holder: int) -> dict[str, Any]:
        """What this rank tells a rank that asks.

        Args:
            holder: a rank that a debugger holds and that this one waits for; -1 for none.
        """
        wait = next(reversed(current_waits()), None)
        facts = facts_of(wait) if wait else None
        return {
            "host": self.host,
            "state": self.state(),
            "holder": self.rank if in_debugger() else holder,
            "busy": self.is_busy(),
            "where": user_line(),
            "text": facts.text if facts else "",
            "key": facts.key if facts else "",
            "sequence": facts.sequence if facts else 0,
            "peers": (facts.peers or facts.partners) if facts else (),
            "sequences": self.begun(wait, facts),
        }


def user_line() -> str:
    """The innermost line of the user's program in the main thread.

    After an uncaught exception no such line is left, so it is the one that has raised.
    """
    found = ""
    for code, line in (*((f.f_code, f.f_lineno) for f in _frames()), *_raised()):
        place = f"{code.co_filename}:{line} in {code.co_name}"
        found = found or place
        if not code.co_filename.startswith((*_FOREIGN, "<frozen")):
            return place
    return found


def in_debugger() -> bool:
    """Whether the main thread is in a Python debugger, or another program traces the process."""
    if any(Path(f.f_code.co_filename).name in DEBUGGERS for f in _frames()):
        return True
    try:
        status = Path("/proc/self/status").read_text()
    except OSError:
        return False
    return "\nTracerPid:\t0\n" not in status


def _raised() -> list[tuple[CodeType, int]]:
    """Where the last uncaught exception was raised, from the innermost function outwards."""
    trace = getattr(sys, "last_traceback", None)
    return [(frame.f_code, line) for frame, line in traceback.walk_tb(trace)][::-1]


def _frames() -> Iterator[FrameType]:
    """The main thread's frames, from the innermost outwards."""
    frame = frame_of_thread(threading.main_thread().ident or 0)
    while frame is not None:
        yield frame
        frame = frame.f_back

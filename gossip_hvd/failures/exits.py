"""How this rank leaves when something goes wrong: an exception nobody caught, or SIGTERM."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from types import FrameType, TracebackType
from typing import Any

from gossip_hvd.errors import ConfigError, NodeLostError, NoJobError, StallError
from gossip_hvd.failures.children import in_child, off_in_children
from gossip_hvd.failures.signals import is_free, signals_heard, take
from gossip_hvd.failures.threads import on_thread_failure, start_thread
from gossip_hvd.output_streams import (
    BLOCKED,
    UNDER_RUN,
    is_real_stderr,
    say_fatal,
    write_to_real_stderr,
)

RAISED = 1
"""Exit code of a job in which a rank raised."""

STALLED = 75
"""Exit code of a job that a wait has ended; by convention "temporary failure: try again"."""

NO_JOB = 69
"""Exit code of a node that was to join a job and found none; by convention "unavailable"."""

HURRY = 0.5
"""Seconds after SIGTERM after which a rank that is deep in MPI leaves anyway."""

ASKED = "SIGTERM: the launcher or the batch system asked it to end"
"""The reason in the record of a rank that SIGTERM has ended."""

OUTERMOST = (("__main__", "<module>"), ("runpy", "_run_module_as_main"))
"""Module and function of a program's first frame: of a script, and under ``python -m``."""

End = Callable[[str, int], None]
"""Ends the whole job: why, and with which exit code."""


_hook: _Hook | None = None
"""Our latest excepthook, which the program may have wrapped or replaced since."""

_printed: BaseException | None = None
"""The uncaught exception whose traceback has been written."""

_explained = ""
"""The text of an error that the job has printed already; empty if there is none."""


def leave_out_of_tracebacks(text: str) -> None:
    """Let the excepthook print only the first clause of an error that the job has printed."""
    global _explained
    _explained = text


class _Hook:
    """The excepthook of a rank: writes the traceback, then ends the job.

    Args:
        rank: this rank.
        end: ends the job.
        before: the hook that it has replaced; a crash reporter, say, which is called too.
        what: what ends, for the message.
    """

    def __init__(
        self, rank: int, end: End, before: Callable[..., Any], what: str = "the job"
    ) -> None:
        self.rank, self.end, self.before, self.what = rank, end, before, what

    def __call__(
        self, kind: type[BaseException], error: BaseException | None, trace: TracebackType | None
    ) -> None:
        global _printed
        if in_child() or (error is not None and error is _printed):
            self.before(kind, error, trace)  # Called by a hook that has wrapped this one.
            return
        _printed, why = error, kind.__name__
        try:
            if issubclass(kind, NodeLostError):
                lines = f"{error}\n"  # Nothing in the program is wrong.
            elif self.rank and issubclass(kind, ConfigError):
                # All ranks refuse a setting alike: rank 0 shows where, if it comes here soon.
                lines = "".join(traceback.format_exception_only(kind, error))
                time.sleep(HURRY)
            else:
                lines = "".join(traceback.format_exception(kind, error, trace))
            if _explained:
                lines = lines.replace(_explained, f"{_explained.partition(':')[0]} (see above).")
            # ``run`` ends with a line of its own, and speaks of machines.
            if UNDER_RUN in os.environ and issubclass(kind, NodeLostError):
                say_fatal(f"\ngossip_hvd: {lines}")
            elif UNDER_RUN in os.environ:
                say_fatal("" if issubclass(kind, KeyboardInterrupt) else f"\n{lines}")
            else:
                say_fatal(f"\ngossip_hvd: rank {self.rank} raised; {self.what} ends.\n{lines}")
            with suppress(AttributeError):  # ``supervisor/startup.py`` must not print it again.
                error._gossip_hvd_printed = True  # type: ignore[union-attr]
            why = traceback.format_exception_only(kind, error)[-1].strip()
            if self.before is not sys.__excepthook__:
                timeout = threading.Timer(BLOCKED, self.end, [why, code_of(kind)])
                timeout.daemon = True
                with suppress(BaseException):
                    timeout.start()
                    self.before(kind, error, trace)
                timeout.cancel()
        finally:
            self.end(why, code_of(kind))


class _ThreadHook:
    """Shows a thread's traceback where ``sys.stderr`` may swallow it; the job goes on."""

    def __init__(self, before: Callable[[threading.ExceptHookArgs], object]) -> None:
        self.before = before

    def __call__(self, args: threading.ExceptHookArgs) -> None:
        if not (in_child() or args.exc_type is SystemExit or is_real_stderr(sys.stderr)):
            lines = traceback.format_exception(args.exc_type, args.exc_value, args.exc_traceback)
            name = args.thread.name if args.thread else "?"
            write_to_real_stderr(f"Exception in thread {name}:\n{''.join(lines)}")
        self.before(args)


def code_of(kind: type[BaseException]) -> int:
    """The exit code of a job in which a rank raised this."""
    if issubclass(kind, NoJobError):
        return NO_JOB
    return STALLED if issubclass(kind, StallError) else RAISED


def end_on_errors(rank: int, end: End, what: str = "the job") -> None:
    """End the whole job where an exception on this rank is not caught, its traceback first.

    Args:
        rank: this rank.
        end: called once the traceback is written.
        what: what ends then, for the message.
    """
    global _hook
    if not isinstance(sys.excepthook, _Hook):
        sys.excepthook = _hook = _Hook(rank, end, sys.excepthook, what)
    if not isinstance(threading.excepthook, _ThreadHook):
        threading.excepthook = _ThreadHook(threading.excepthook)
    on_thread_failure(end_with)


def end_with(error: BaseException) -> None:
    """End the job for an error in our own thread or exit handler, whatever the excepthook does."""
    try:
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        if _hook is not None and error is not _printed:
            _hook(type(error), error, error.__traceback__)


def end_after_uncaught(rank: int, end: End) -> None:
    """At the program's end: end the job where an exception has ended the program.

    The excepthook does so itself, unless a hook of the user's own has replaced it since. What that
    hook has done with the traceback is unknown, so it is written here.
    """
    global _printed
    error, trace = getattr(sys, "last_value", None), getattr(sys, "last_traceback", None)
    interactive = sys.flags.interactive or hasattr(sys, "ps1")
    if error is None or trace is None or interactive or error is _printed or in_child():
        return
    # Others set these too: pytest for tests that fail, debuggers.
    if (trace.tb_frame.f_globals.get("__name__"), trace.tb_frame.f_code.co_name) not in OUTERMOST:
        return
    _printed, why = error, "".join(traceback.format_exception_only(type(error), error)).strip()
    lines = "".join(traceback.format_exception(type(error), error, trace))
    say_fatal(f"\ngossip_hvd: rank {rank} raised; the job ends. {why}\n{lines}")
    end(why, code_of(type(error)))


@off_in_children
def leave_errors_alone() -> None:
    """Restore the previous excepthook."""
    on_thread_failure(None)
    if isinstance(sys.excepthook, _Hook):
        sys.excepthook = sys.excepthook.before


def record_on_sigterm(write: Callable[[str, str], bool]) -> None:
    """Let SIGTERM, by which launchers end the other ranks of a job, leave a record before it ends.

    A handler of the user's own is left alone. The main thread may be deep in MPI, where Python
    handles no signal, so a thread listens.

    Args:
        write: writes the record, from a reason and a cause; returns False where it has interrupted
            the thread that writes.
    """
    if not is_free(signal.SIGTERM, signal.SIG_DFL):
        return
    listening, before = signals_heard()
    if before != -1:
        signal.set_wakeup_fd(before)

    def leave(number: int, frame: FrameType | None) -> None:
        if not write(ASKED, "terminated"):
            return  # This thread is writing the record; the other one ends the process after it.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGTERM)

    def listen() -> None:
        # A handler that has replaced this one may restore it.
        while signal.SIGTERM not in os.read(listening, 64) or (
            signal.getsignal(signal.SIGTERM) is not leave
        ):
            continue
        write(ASKED, "terminated")
        time.sleep(HURRY)
        os._exit(128 + signal.SIGTERM)

    take(signal.SIGTERM, leave)
    start_thread("signals", listen)

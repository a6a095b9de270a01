"""Writes to stderr, whatever has become of the program's streams.

A program may close its streams, or write them to a full disk or to a pipe that nobody reads.
Nothing here raises, or blocks for longer than ``BLOCKED`` seconds, since the thread that writes may
be the one that must end the job.
"""

from __future__ import annotations

import io
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

BLOCKED = 3.0
"""Seconds after which a stream that takes nothing is given up."""

UNDER_RUN = "GOSSIP_HVD_RUN_DIR"
"""The variable that is set in a program which ``gossip_hvd run`` has started."""


def say(text: str) -> None:
    """Write to stderr, after flushing stdout; progress bars are drawn again below the text."""

    def write() -> None:
        _flush(sys.stdout)
        with suppress(Exception), own_line():
            _write(text)

    call_with_timeout(write)


@contextmanager
def own_line() -> Iterator[None]:
    """Clear the program's tqdm bars for what is written inside, and draw them again below it."""
    with ExitStack() as bars:
        with suppress(Exception):  # The program may not have imported tqdm.
            # To make tqdm's lock would fix multiprocessing's start method before the program does.
            tqdm = sys.modules["tqdm"].tqdm
            bars.enter_context(tqdm.external_write_mode(sys.stderr, nolock=True))
        # Under ``run`` the machine's first rank draws the bar, which other ranks cannot clear.
        if UNDER_RUN in os.environ and os.environ.get("LOCAL_RANK", "0") not in ("0", "-1"):
            _write("\n")
        yield


def say_fatal(text: str) -> None:
    """Write to the process's real stderr, and to whatever has replaced ``sys.stderr``.

    A replacement may hold the text back until later, and the job is aborted before that.
    """
    call_with_timeout(lambda: _flush(sys.__stdout__, sys.stdout, sys.__stderr__))
    if not is_real_stderr(sys.stderr):
        write_to_real_stderr(text)
    call_with_timeout(lambda: _write(text))


def write_to_real_stderr(text: str) -> None:
    """Write to file descriptor 2, past all of Python's streams."""

    def write() -> None:
        with suppress(OSError), open(2, "wb", closefd=False) as stream:
            stream.write(text.encode(errors="replace"))

    call_with_timeout(write)


def is_real_stderr(stream: object) -> bool:
    """Whether text reaches descriptor 2 for sure; a wrapper's ``fileno`` does not prove it."""
    if type(stream) is not io.TextIOWrapper or "write" in vars(stream):
        return False
    try:
        return stream.fileno() == 2
    except (OSError, ValueError):
        return False


def _flush(*streams: Any) -> None:
    for stream in streams:
        with suppress(Exception):
            stream.flush()


def _write(text: str) -> None:
    with suppress(Exception):
        sys.stderr.write(text)
        sys.stderr.flush()


def call_with_timeout(function: Callable[[], None]) -> None:
    """Call a function in a thread of its own, and go on after ``BLOCKED`` seconds at most."""
    thread = threading.Thread(target=function, name="gossip-output", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # Memory has run out, or Python ends.
        function()
        return
    thread.join(BLOCKED)

"""What a rank says when something goes wrong, whatever has become of its log and its streams.

A program may disable loggers (``logging.config`` does, for all that it does not name), close its
streams, or write them to a full disk or a pipe that nobody reads. Nothing here raises or blocks.
"""

from __future__ import annotations

import io
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

BLOCKED = 3.0
"""Seconds after which a stream that takes nothing is given up."""

UNDER_RUN = "GOSSIP_HVD_RUN_DIR"
"""The variable that is set in a program which ``gossip_hvd run`` has started."""

log = logging.getLogger("gossip_hvd")


def inform(text: str) -> None:
    """A line that users should see: by the log if that records it, and otherwise on stderr.

    Many libraries give the root logger a handler and leave its level at ``WARNING``. That is no
    wish for silence; only a setting of our own logger is.
    """
    handlers = _handlers_of(logging.INFO)
    if any(not isinstance(handler, logging.NullHandler) for handler in handlers):
        log.info("gossip_hvd: %s", text)
    elif log.level <= logging.INFO and log.propagate:
        say(f"gossip_hvd: {text}\n")


def warn(text: str) -> None:
    """A warning, by the log."""
    _logged(logging.WARNING, text)


def fail(text: str) -> None:
    """Why the job ends: by the log, and on stderr in any case."""
    _logged(logging.ERROR, text)
    if not _reaches_stderr(logging.ERROR):
        say_fatal(f"gossip_hvd: {text}\n")


def say(text: str) -> None:
    """Write to stderr, after flushing stdout; progress bars are drawn again below the text."""

    def write() -> None:
        _flush(sys.stdout)
        _leave_line_of_first_rank()
        with suppress(Exception), ExitStack() as bars:
            if _progress_bars():
                with suppress(Exception):
                    bars.enter_context(sys.modules["tqdm"].tqdm.external_write_mode(sys.stderr))
            try:
                sys.stderr.write(text)
                sys.stderr.flush()
            except Exception:
                _write_descriptor(text)  # Python's own stream may be closed, or None.

    _within(BLOCKED, write)


def _progress_bars() -> list[Any]:
    """Return the open bars of tqdm. Those of rich take over stderr, and so need no help."""
    try:
        return list(sys.modules["tqdm"].tqdm._instances)
    except Exception:
        return []


def _leave_line_of_first_rank() -> None:
    """Under ``run`` the machine's first rank draws the progress bar, which others cannot move."""
    if UNDER_RUN in os.environ and os.environ.get("LOCAL_RANK", "0") not in ("0", "-1"):
        _write("\n")


def _clear_progress_bars(record: logging.LogRecord) -> bool:
    """A filter that lets every record pass, onto an empty line; bars return at their next step."""
    for bar in _progress_bars():
        with suppress(Exception):
            bar.clear(nolock=True)
    _leave_line_of_first_rank()
    return True


log.addFilter(_clear_progress_bars)


def say_fatal(text: str) -> None:
    """Write to the process's real stderr, and to whatever has replaced ``sys.stderr``.

    A replacement may hold the text back until later, and the job is aborted before that.
    """
    _within(BLOCKED, lambda: _flush(sys.__stdout__, sys.stdout, sys.__stderr__))
    if not is_real_stderr(sys.stderr):
        write_to_real_stderr(text)
    _within(BLOCKED, lambda: _write(text))


def write_to_real_stderr(text: str) -> None:
    """Write to file descriptor 2, past all of Python's streams."""
    _within(BLOCKED, lambda: _write_descriptor(text))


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


def _write_descriptor(text: str) -> None:
    with suppress(OSError), open(2, "wb", closefd=False) as stream:
        stream.write(text.encode(errors="replace"))


def _logged(level: int, text: str) -> None:
    def write() -> None:
        # A file of settings disables every logger that it does not name. A user who wants silence
        # sets a level.
        log.disabled = False
        with suppress(Exception):
            log.log(level, "gossip_hvd: %s", text)

    _within(BLOCKED, write)


def _reaches_stderr(level: int) -> bool:
    """Whether what is logged at a level comes to stderr."""
    if not log.isEnabledFor(level):
        return False
    if not log.hasHandlers():
        return is_real_stderr(sys.stderr)  # Python's last resort
    return any(is_real_stderr(getattr(one, "stream", None)) for one in _handlers_of(level))


def _handlers_of(level: int) -> Iterator[logging.Handler]:
    """The handlers that get what is logged at a level."""
    found = log if log.isEnabledFor(level) else None
    while found is not None:
        yield from (handler for handler in found.handlers if handler.level <= level)
        found = found.parent if found.propagate else None


def _within(seconds: float, function: Callable[[], None]) -> None:
    """Call a function in a thread of its own, and go on after so many seconds."""
    thread = threading.Thread(target=function, name="gossip-output", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # Memory has run out, or Python ends.
        function()
        return
    thread.join(seconds)

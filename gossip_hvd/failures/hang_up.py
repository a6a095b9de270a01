"""Keeps a program running when nobody reads its output any more, so that it can still save.

When an ssh session closes, every write to its terminal fails, and so does one to a ``tee`` that has
ended with it. The next ``print`` would raise, possibly before SIGHUP has arrived.
"""

from __future__ import annotations

import errno
import io
import os
import select
import sys
from functools import partial
from typing import Any


def tolerate_closed_output() -> None:
    """From now on, discard what is written to stdout or stderr after its reader has gone.

    Loggers and progress bars hold on to the streams, so the files beneath these are changed.
    """
    for stream in (sys.__stdout__, sys.__stderr__):
        buffer = getattr(stream, "buffer", None)
        file = getattr(buffer, "raw", buffer)
        if isinstance(file, io.FileIO):
            vars(file).setdefault("write", partial(_write, file))


def discard_closed_output() -> None:
    """Redirect stdout and stderr to the null device if their readers have gone."""
    poll = select.poll()
    for descriptor in (1, 2):
        poll.register(descriptor, select.POLLOUT)
    for descriptor, events in poll.poll(0):
        if events & (select.POLLHUP | select.POLLERR):
            with open(os.devnull, "wb") as null:
                os.dup2(null.fileno(), descriptor)


def _write(file: io.FileIO, data: Any) -> int:
    try:
        return io.FileIO.write(file, data)
    except OSError as error:
        if error.errno not in (errno.EIO, errno.EPIPE):
            raise
    discard_closed_output()
    return len(data)

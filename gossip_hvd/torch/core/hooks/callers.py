"""The one look at the call stack, for calls of which PyTorch has no state and reports no end."""

from __future__ import annotations

import threading
from types import CodeType
from typing import Any

from gossip_hvd.failures.collector import frame_of_thread


def objects_in(method: CodeType, thread: int | None = None) -> list[Any]:
    """The ``self`` of each running call of a method, innermost first; by default on this thread."""
    frame = frame_of_thread(threading.get_ident() if thread is None else thread)
    found = []
    while frame is not None:
        if frame.f_code is method:
            found.append(frame.f_locals.get("self"))
        frame = frame.f_back
    return found

"""Processor time of this library's own threads, from Linux's ``/proc``."""

from __future__ import annotations

import threading
from contextlib import suppress
from pathlib import Path

from gossip_hvd.failures.threads import PREFIX


def processor_seconds() -> dict[str, float]:
    """Seconds on a processor so far, by the name of the thread."""
    found: dict[str, float] = {}
    for thread in threading.enumerate():
        if thread.name.startswith(PREFIX):
            with suppress(OSError, ValueError, IndexError):
                text = Path(f"/proc/self/task/{thread.native_id}/schedstat").read_text()
                found[thread.name] = found.get(thread.name, 0.0) + int(text.split()[0]) / 1e9
    return found

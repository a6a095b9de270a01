"""Finds ports on which a process that starts later can listen."""

from __future__ import annotations

import itertools
import os
import socket
from contextlib import suppress

FIRST, PER_WORKER, WORKERS = 10_000, 1_000, 16
"""The ports lie below those that Linux gives to outgoing connections, which could take them."""

_offsets = itertools.count(37 * os.getpid())


def free_port() -> int:
    """Return a port that is free now, and that neither an earlier call nor another worker has."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % WORKERS
    for offset in itertools.islice(_offsets, PER_WORKER):
        port = FIRST + worker * PER_WORKER + offset % PER_WORKER
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("", port))
            return port
    raise OSError(f"no port from {FIRST + worker * PER_WORKER} on is free")

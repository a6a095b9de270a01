"""Empties Horovod's cache of responses before a rank enters Horovod's ``join``.

Horovod refuses a gather while a rank has joined, and this library then repeats it. But a gather
that Horovod finds in its cache is not checked, and would wait for the rows of that rank. Horovod
has no call that empties the cache. So all ranks reduce as many new tensors as it holds, which
evicts all other entries; a refused gather does not enter it again.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from importlib import import_module
from itertools import count
from typing import Any

from gossip_hvd.collectives.named import NamedOperations
from gossip_hvd.failures.threads import start_thread

GATHERS = ("allgather", "alltoall")
"""The operations, apart from all-reduces, that Horovod keeps in its cache."""


class HorovodCache:
    """One rank's part in emptying that cache.

    Args:
        operations: carry the request of a rank that joins to all ranks.
        frameworks: the Horovod modules that run, by name.

    Attributes:
        with_gathers: the frameworks whose cache may hold a gather over all ranks.
    """

    def __init__(self, operations: NamedOperations, frameworks: Mapping[str, Any]) -> None:
        self._operations, self._frameworks = operations, frameworks
        self.with_gathers: set[str] = set()
        self._numbers, self._threads = count(), list[threading.Thread]()
        self._error: Exception | None = None
        operations.on_clear_cache = self._begin

    def ask_to_clear(self) -> None:
        """Ask all ranks to empty it, if that is needed; call it just before ``operations.join``."""
        for framework in sorted(self.with_gathers):
            self._operations.ask_to_clear_cache(framework)

    def wait(self) -> None:
        """Return when it is empty; all requests have come once this rank's join is confirmed."""
        while self._threads:
            self._threads.pop().join()
        if self._error is not None:
            raise self._error

    def _begin(self, framework: str) -> None:
        self.with_gathers.discard(framework)
        name = f"gossip_hvd_clear_cache_{next(self._numbers)}"
        self._threads.append(start_thread("clear-cache", self._clear, framework, name))

    def _clear(self, framework: str, name: str) -> None:
        horovod = self._frameworks[framework]
        capacity = int(os.environ.get("HOROVOD_CACHE_CAPACITY") or 1024)
        tensors = [import_module(framework).zeros(1) for _ in range(capacity)]
        try:
            if tensors:
                horovod.grouped_allreduce(tensors, name=name, op=horovod.Sum)
        except Exception as error:  # The job may have ended, and then nobody waits.
            self._error = error

"""Empties Horovod's cache of responses before a rank enters Horovod's ``join``.

Horovod refuses a gather while a rank has joined, and this library then repeats it. But a gather
that Horovod finds in its cache is not checked, and would wait for the rows of that rank. Horovod
has no call that empties the cache. So all ranks reduce as many tensors as it holds, which
evicts all other entries; a refused gather does not enter it again.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable, Mapping
from functools import partial
from importlib import import_module
from typing import Any

from gossip_hvd.collectives.named import NamedOperations
from gossip_hvd.failures.threads import start_thread

GATHERS = ("allgather", "alltoall")
"""The operations, apart from all-reduces, that Horovod keeps in its cache."""

HAS_ENDED = re.compile("has been shut down|has not been initialized")
"""Matches Horovod's errors after the job has ended."""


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
        self._reductions: dict[str, Callable[[], object]] = {}
        self._latest: threading.Thread | None = None
        operations.on_clear_cache = self._begin

    def ask_to_clear(self) -> None:
        """Ask all ranks to empty it, if that is needed; call it just before ``operations.join``."""
        for framework in sorted(self.with_gathers):
            self._operations.ask_to_clear_cache(framework)

    def wait(self) -> None:
        """Return when it is empty; all requests have come once this rank's join is confirmed."""
        if self._latest is not None:
            self._latest.join()

    def _begin(self, framework: str) -> None:
        self.with_gathers.discard(framework)
        self._latest = start_thread("clear-cache", self._clear, framework, self._latest)

    def _clear(self, framework: str, earlier: threading.Thread | None) -> None:
        if earlier is not None:  # Several ranks may ask at once.
            earlier.join()
        if framework not in self._reductions:
            self._reductions[framework] = _filling_reduction(framework, self._frameworks[framework])
        try:
            self._reductions[framework]()
        except Exception as error:
            if not HAS_ENDED.search(f"{error}"):  # Else the rank that joins reports it.
                raise


def _filling_reduction(framework: str, horovod: Any) -> Callable[[], object]:
    """Return a function that reduces as many tensors as this Horovod's cache holds."""
    library, capacity = import_module(framework), int(os.getenv("HOROVOD_CACHE_CAPACITY") or 1024)

    def reduce(zero: Any) -> Any:
        how = {"name": "gossip_hvd_clear_cache", "op": horovod.Sum}
        return horovod.grouped_allreduce([zero] * capacity, **how) if capacity else None

    if framework == "torch":
        return partial(reduce, library.zeros(1, dtype=library.float32, device="cpu"))
    # Outside a graph TensorFlow would ignore the name, and a script's group could have the same.
    return partial(library.function(reduce, autograph=False), library.zeros(1))

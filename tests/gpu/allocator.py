"""Counts the live bytes of a simulated GPU, and refuses those beyond its limit, as CUDA does."""

from __future__ import annotations

import threading
import weakref

import torch


class GpuMemory:
    """Knows neither fragmentation nor the rounding of PyTorch's allocator.

    Attributes:
        limit: the most bytes that may be live.
        live: the bytes of all storages that exist.
        peak: the largest ``live`` so far; a program may reset it.
        up, down: bytes that were copied from the host, and to it.
    """

    def __init__(self, limit: int = 10**12) -> None:
        self.limit = limit
        self.live = self.peak = self.up = self.down = 0
        self._known: set[int] = set()
        self._lock = threading.RLock()

    def add(self, tensor: torch.Tensor) -> None:
        """Count this tensor's storage for as long as it exists, unless it is counted already."""
        storage = tensor.untyped_storage()
        key, nbytes = id(storage), storage.nbytes()
        with self._lock:
            if key in self._known:
                return
            if self.live + nbytes > self.limit:
                raise torch.cuda.OutOfMemoryError(
                    f"Tried to allocate {nbytes:,} bytes; {self.live:,} of {self.limit:,} are used."
                )
            self._known.add(key)
            self.live += nbytes
            self.peak = max(self.peak, self.live)
        weakref.finalize(storage, self._free, key, nbytes).atexit = False

    def _free(self, key: int, nbytes: int) -> None:
        with self._lock:
            self._known.remove(key)
            self.live -= nbytes

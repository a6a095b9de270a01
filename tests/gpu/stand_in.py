"""A card for machines without one: tensors on the CPU, and streams that work as late as they may.

Work is done only when something waits for it. So a missing wait gives wrong values every time.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import numpy as np
import torch

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.torch.training import cuda
from gossip_hvd.torch.training.cuda import Call


class LazyStream:
    def __init__(self) -> None:
        self._work: deque[Call] = deque()
        self._done = 0
        self._lock = threading.Lock()

    def __call__(self, work: Call) -> Call:
        with self._lock:
            self._work.append(work)
            count = self._done + len(self._work)

        def wait() -> None:
            with self._lock:
                while self._done < count:
                    self._done += 1
                    self._work.popleft()()

        return wait


class LazyStreams:
    """See ``cuda.Streams``."""

    def __init__(self, device: torch.device) -> None:
        self.device, self.here, self.aside = device, LazyStream(), LazyStream()

    def follow(self) -> None:
        # At once: the program's own work on a CPU is not queued, and must not overtake this.
        self.here(lambda: None)()

    def share(self, tensor: torch.Tensor) -> None:
        """Queued work keeps its tensors."""

    def pinned(self, nbytes: int) -> Bytes:
        return np.full(nbytes, 0xFF, np.uint8)  # NaN in every dtype


@contextmanager
def a_card() -> Iterator[torch.device]:
    """This process's card; without one, the CPU, where models then take the path of a card."""
    if torch.cuda.is_available():
        yield torch.device("cuda", torch.cuda.current_device())
        return
    with mock.patch.object(cuda, "streams_of", LazyStreams):
        yield torch.device("cpu")

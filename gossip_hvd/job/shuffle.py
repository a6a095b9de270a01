"""GossipGraD's sample shuffle: samples that were used move to the next rank of a ring.

Every rank has a shard of the data in memory. When rank r has read a batch, it sends these samples
to rank r − 1 while it computes, and receives as many from rank r + 1 in their place. So each sample
is on one rank at a time, shards keep their size, and after p epochs each of p ranks has seen all
samples without a common file system.

| authors' code (matex-org caffe) | here |
|---|---|
| DataShuffleBegin, DataShuffleEnd | ``take``; a batch may arrive until the epoch ends |
| MPI_Testall during forward and backward | a thread that polls while batches are in flight |
| tags 6543 (data), 6544 (labels) | one message a batch, on a communicator of its own |

Cost: every sample is sent once in each epoch; memory of two batches for every batch in flight.

Differs from the authors' code: every epoch has new random batches. Samples that a rank has not read
when its epoch ends are sent too, so ranks may stop at different batches.

Reference: Daily, Vishnu, Siegel, Warfel, Amatya, "GossipGraD: Scalable deep learning using gossip
communication based asynchronous gradient descent", 2018 (arXiv 1803.05880).
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from gossip_hvd import seeded_random
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.failures.waits import Facts, waiting
from gossip_hvd.transport import PAUSE, Wire

T = TypeVar("T")
Rows = NDArray[np.int64]

MOST_BATCHES = 32767
"""The number of a batch is its message's tag, and MPI guarantees no larger tags."""


@dataclass(eq=False)
class _Chunk:
    """One batch that is being exchanged.

    Attributes:
        rows: rows of the shard for the incoming samples.
        received: buffer for the incoming samples.
        handles: the wire's transfers that are not complete.
        buffers: all buffers that the wire uses; kept until the transfers are complete.
    """

    rows: Rows
    received: Bytes
    handles: list[Any]
    buffers: tuple[Bytes, ...]


class RingShuffle:
    """One rank's shard in the ring.

    Args:
        shard: arrays of uint8, shape (samples, bytes of a sample), such as one for images and one
            for labels; changed in place.
        batch: number of samples in a batch; the last may be smaller.
        wire: a wire that nothing else uses.
        size: number of ranks in the ring.
        seed: seed of the order of samples.

    Attributes:
        epoch: number of the current epoch; −1 before the first.

    Raises:
        ConfigError: if arrays have different lengths or are empty, or the batch size cannot work.
    """

    def __init__(
        self, shard: Sequence[NDArray[np.uint8]], batch: int, wire: Wire, size: int, seed: int = 0
    ) -> None:
        lengths = {len(part) for part in shard}
        if len(lengths) != 1 or batch < 1 or not max(lengths):
            raise ConfigError(
                f"RingShuffle: arrays of {sorted(lengths)} samples in batches of {batch}: give all "
                "arrays the same length, and one sample or more in each batch."
            )
        self.samples, self.batch, self.size, self.seed = lengths.pop(), batch, size, seed
        if len(self) > MOST_BATCHES:
            raise ConfigError(
                f"RingShuffle: {len(self)} batches in an epoch, but at most {MOST_BATCHES} are "
                "possible. Use larger batches."
            )
        self.epoch = -1
        self._shard, self._wire = list(shard), wire
        self._order: Rows = np.empty(0, np.int64)
        self._unread: set[int] = set()
        self._in_flight: list[_Chunk] = []
        self._moved = 0
        self._lock = threading.Lock()
        self._work = threading.Event()
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None

    def __len__(self) -> int:
        """Number of batches in an epoch."""
        return math.ceil(self.samples / self.batch)

    @property
    def held(self) -> Rows:
        """The rows of the shard that have a sample; those of batches in flight do not."""
        here = np.ones(self.samples, bool)
        with self._lock:
            for chunk in self._in_flight:
                here[chunk.rows] = False
        return np.flatnonzero(here)

    def begin(self) -> None:
        """Begin the next epoch in a new order, after all samples of the last one have moved."""
        self.finish()
        self._start_epoch()

    def _start_epoch(self) -> None:
        self.epoch += 1
        self._order = seeded_random.permutations(
            self.samples, self.seed, self.epoch, (self._wire.rank,)
        )[0]
        self._unread = set(range(len(self)))

    def take(self, place: int, read: Callable[[Rows], T]) -> T:
        """Read one batch of this epoch, and send its samples to the next rank.

        Args:
            place: number of the batch, 0 .. len − 1; each once in an epoch.
            read: is given the batch's rows of the shard, and copies the samples.

        Returns:
            The result of ``read``.

        Raises:
            ConfigError: if the batch was read before, or ``begin`` was not called.
        """
        if place not in self._unread:
            raise ConfigError(
                f"RingShuffle: batch {place} of {len(self)} cannot be read in epoch "
                f"{self.epoch}: read each batch once, after begin()."
            )
        rows = self._rows(place)
        result = read(rows)
        self._post(place)
        return result

    def release(self) -> None:
        """Send the samples that were not read in this epoch to the next rank."""
        for place in sorted(self._unread):
            self._post(place)

    def finish(self) -> None:
        """End the epoch, and wait until all samples have moved; all ranks must call.

        Raises:
            StallError: if the next rank's samples do not arrive.
        """
        self.release()
        with waiting(self) as wait:
            while self.poll():
                wait.check()
                time.sleep(PAUSE)

    def facts(self) -> Facts:
        """Describe the wait; either neighbour may have finished its own transfers, and left."""
        rank, size = self._wire.rank, self.size
        text = f"rank {rank} waits for the samples of rank {(rank + 1) % size}, epoch {self.epoch}"
        return Facts(text, ((rank + 1) % size, (rank - 1) % size), travels=True)

    def moved(self) -> int:
        """Number of batches that have moved; shows progress to the watch."""
        return self._moved

    def poll(self) -> int:
        """Continue the transfers; returns the number of batches that are still in flight."""
        if self._error is not None:
            raise self._error
        with self._lock:
            for chunk in list(self._in_flight):
                done = set(self._wire.test(chunk.handles))
                chunk.handles = [h for i, h in enumerate(chunk.handles) if i not in done]
                if not chunk.handles:
                    self._unpack(chunk)
                    self._moved += 1
                    self._in_flight.remove(chunk)
            return len(self._in_flight)

    def start(self) -> None:
        """Start a thread that polls, so that samples move while the caller computes."""
        self._thread = start_thread("shuffle", self._run)

    def close(self) -> None:
        """End the epoch, and stop the thread; all ranks must call."""
        self.finish()
        thread, self._thread = self._thread, None
        if thread is not None:
            self._work.set()
            thread.join(timeout=10.0)

    def _run(self) -> None:
        try:
            while self._thread is not None:
                self._work.wait()
                self._work.clear()
                while self.poll():
                    time.sleep(PAUSE)
        except BaseException as error:
            self._error = error

    def _rows(self, place: int) -> Rows:
        return self._order[place * self.batch : (place + 1) * self.batch]

    def _post(self, place: int) -> None:
        """Begin to exchange one batch: to rank r − 1, from rank r + 1."""
        self._unread.remove(place)
        if self.size == 1:
            return
        rows, rank = self._rows(place), self._wire.rank
        sent = np.concatenate([part[rows].reshape(-1) for part in self._shard])
        received = np.empty_like(sent)
        with self._lock:
            handles = [
                self._wire.receive((rank + 1) % self.size, place, received),
                self._wire.send((rank - 1) % self.size, place, sent),
            ]
            self._in_flight.append(_Chunk(rows, received, handles, (sent, received)))
        self._work.set()

    def _unpack(self, chunk: _Chunk) -> None:
        start = 0
        for i, part in enumerate(self._shard):
            stop = start + len(chunk.rows) * part.shape[1]
            samples = chunk.received[start:stop].reshape(len(chunk.rows), -1)
            self._place(i, chunk.rows, samples)
            start = stop

    def _place(self, part: int, rows: Rows, samples: NDArray[np.uint8]) -> None:
        """Take over samples that have arrived."""
        self._shard[part][rows] = samples

"""The interface of a model's memory on a GPU, which works on large batches of chunks.

The cost of a kernel launch does not depend on its size, so chunks are handled end to end, as one
flat tensor. Calls only queue their work. Arrays of the host that they were given must be left alone
until the work is complete; ``Memory.save`` waits for all of it.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, dtype_of

BATCH = 1 << 24
"""The most values in a batch, unless it is one larger chunk. This bounds the scratch memory."""

WIDE = 2
"""So many times larger are the batches of passes that need less of it, or on a GPU with room."""

Item = TypeVar("Item", bound=Hashable)

Chunks = Sequence[Chunk]
"""A batch; its chunks have one dtype."""

Terms = Sequence[tuple[float, Sequence[Array]]]
"""For each peer, its weight wⱼ and its values rⱼ of every chunk of a batch."""

Sent = Sequence[Any]
"""What was sent of each chunk of a batch: an array, or a tensor that ``fetch`` has kept."""


class Timestamp(Protocol):
    """A moment on a GPU's clock, as a CUDA event has it."""

    def elapsed_time(self, later: Any, /) -> float:
        """Return the milliseconds until another one; the GPU must have reached both."""


class Event:
    """The end of some work that has been queued on a GPU; any thread may use it.

    Args:
        query: returns whether the work is complete, without waiting.
        synchronize: waits until it is.
        results: has the work's return value once it is complete.
        timestamp: of that moment; None if the device has no clock.
    """

    def __init__(
        self,
        query: Callable[[], bool],
        synchronize: Callable[[], None],
        results: list[Any],
        timestamp: Timestamp | None = None,
    ) -> None:
        self._query, self._synchronize, self._results = query, synchronize, results
        self.timestamp = timestamp
        self._callback: Callable[[Any], None] | None = None
        self._complete, self._lock = False, threading.Lock()

    @property
    def result(self) -> Any:
        """What the work has returned."""
        return self._results[0]

    def take(self) -> Any:
        """Return the result, and keep it no longer."""
        return self._results.pop()

    def then(self, callback: Callable[[Any], None]) -> Event:
        """Let the thread that first finds the work complete pass its result to ``callback``."""
        self._callback = callback
        if self._complete:
            self._finish()
        return self

    def done(self) -> bool:
        """Return whether the work is complete, without waiting."""
        if not self._complete and self._query():
            self._finish()
        return self._complete

    def wait(self) -> Any:
        """Block until the work is complete, and return its result."""
        if not self.done():
            self._synchronize()
            self._finish()
        return self.result

    def _finish(self) -> None:
        with self._lock:
            if self._callback is not None:
                self._callback(self.result)
            self._callback, self._complete = None, True


class Stopwatch:
    """Measures a time on a GPU, whose host is ahead of it; nothing here waits.

    Args:
        start: the time begins when this is complete.
        queue: queues work behind the program's.
    """

    def __init__(self, start: Event, queue: Callable[[Callable[[], Any]], Event]) -> None:
        self._start, self._queue = start, queue
        self._end = start

    def stop(self) -> None:
        """Let the time end when the GPU has done all that the program has queued so far."""
        self._end = self._queue(lambda: None)

    def seconds(self) -> float | None:
        """Return the time; None if the GPU has not reached its end, or has no clock."""
        start, end = self._start, self._end
        if start.timestamp is None or not (end.done() and start.done()):
            return None
        return max(0.0, start.timestamp.elapsed_time(end.timestamp) / 1000)


class DeviceStep(NamedTuple):
    """A training step on a GPU, in which the host library has averaged the gradients.

    Attributes:
        before: the end of the previous step's average; None in the first step.
        computed: the end of backward.
        averaged: the end of this step's average.
    """

    before: Event | None
    computed: Event
    averaged: Event

    def seconds(self) -> tuple[float, float]:
        """Wait until the GPU has ended the step; return its computation and its wait."""
        self.averaged.wait()
        start, middle = (self.before or self.computed).timestamp, self.computed.timestamp
        assert start is not None
        assert middle is not None
        computed, waited = start.elapsed_time(middle), middle.elapsed_time(self.averaged.timestamp)
        return computed / 1000, waited / 1000


class Device(ABC):
    """The part of a ``Memory`` whose slots are on a GPU; x is a batch of one slot.

    The result of an event is called a peak if it is the largest magnitude of some values, or NaN.
    It is called a verdict if it is a number that is finite unless one of the values is not.

    Attributes:
        can_broadcast: whether the ranks of the node have a collective for ``broadcast``.
    """

    can_broadcast = False

    @abstractmethod
    def all_reduce_stages(self, buckets: Any, masses: Sequence[float], rms: Any) -> Any:
        """Return ``allreduce.gpu.GpuStages``; None if the GPU cannot run their kernels."""

    @property
    @abstractmethod
    def has_collectives(self) -> bool:
        """Whether NCCL connects the GPUs of all ranks, and may be called during backward."""

    @abstractmethod
    def collective_stages(self, stages: Any) -> Any:
        """Return ``CollectiveStages``; None without ``GpuStages``, or without room."""

    @abstractmethod
    def pinned(self, nbytes: int) -> Bytes:
        """Allocate host memory that the GPU can read and write while the host goes on."""

    @abstractmethod
    def fetch(
        self,
        slot: str,
        chunks: Chunks,
        outs: Sequence[Array],
        *,
        late: bool,
        kept: list[Any] | None = None,
    ) -> Event:
        """Copy x to the host, rounded to the dtype of ``outs``; if ``late``, from a snapshot.

        The result is the peak of x if that dtype is float16, which may overflow; otherwise 0.
        ``kept`` gets a tensor on the GPU with the values of each of ``outs``, if they fit there.
        """

    @abstractmethod
    def fetch_early(
        self, values: Callable[[], Any], outs: Sequence[Array], kept: list[Any] | None = None
    ) -> Event:
        """Like ``fetch``, for a flat tensor that ``values`` computes beside backward."""

    @abstractmethod
    def start_sample(self, places: Sequence[Array]) -> Callable[[], Array]:
        """Start to copy the weights at these places of each field; the result waits for them."""

    @abstractmethod
    def store(self, slot: str, chunks: Chunks, values: Sequence[Array]) -> Event:
        """Copy values from the host to x."""

    @abstractmethod
    def assign(self, slot: str, chunks: Chunks, values: Callable[[], Any]) -> Event:
        """Replace x by the flat tensor that ``values`` computes."""

    @abstractmethod
    def scale(self, slot: str, chunks: Chunks, factor: float) -> None:
        """Multiply x by a factor that is rounded to its dtype; only in the program's thread."""

    @abstractmethod
    def can_mix(self, dtype: str) -> bool:
        """Return whether the calls from ``mix`` to ``mean`` work, with the bits of the host."""

    @abstractmethod
    def mix(self, slot: str, chunks: Chunks, sent: Sent, terms: Terms, *, predicted: bool) -> Event:
        """Compute ``x ← x + Σⱼ wⱼ (rⱼ − sent)`` and a verdict; an empty ``sent`` stands for x.

        Where ``sent`` was ``predicted`` and equals x, the bits are those for an empty one.
        Here and in ``add``, a variance stays at zero or above.
        """

    @abstractmethod
    def difference(self, chunks: Chunks, sent: Sent, terms: Terms) -> Event:
        """Compute ``Σⱼ wⱼ (rⱼ − sent)`` beside the program; return it and a verdict."""

    @abstractmethod
    def add(
        self, slot: str, chunks: Chunks, change: Any, row: int = 1, least: Array | None = None
    ) -> Event:
        """Add a complete change to x, with a verdict on x; see ``read_rows`` for ``row``.

        ``least`` has a float32 for each row of a relative codec, to which smaller results rise.
        """

    @abstractmethod
    def extend_step(
        self, slot: str, chunks: Chunks, sent: Sent, factor: float, row: int = 1
    ) -> None:
        """Compute ``x ← x + factor · (x − sent)``; see ``read_rows`` for ``row``."""

    @abstractmethod
    def mean(
        self,
        slot: str,
        chunks: Chunks,
        received: Sequence[Sequence[Array]],
        masses: Sequence[float],
    ) -> Event:
        """Replace x by ``mixing.mean`` of x and what each chunk has received, with a verdict."""

    @abstractmethod
    def quantizer(self, codec: Any, dtype: str) -> Any:
        """Return a codec of gossip for the GPU; None if that would not give the host's results.

        Its method ``batch(key, rows)`` returns a ``device_coder.BatchCodec``.
        """

    @abstractmethod
    def read_rows(
        self,
        slot: str,
        chunks: Chunks,
        row: int,
        work: Callable[[Any], Any],
        *,
        early: Callable[[], Any] | None,
        late: bool,
    ) -> Event:
        """Call ``work`` with a copy of x in which zeros fill each chunk to a multiple of ``row``.

        Args:
            slot: of x.
            chunks: of x.
            row: a number of values.
            work: its result is the event's.
            early: as in ``fetch_early``, computes the values in place of x; or None.
            late: as in ``fetch``.
        """

    @abstractmethod
    def aside(self, work: Callable[[], Any]) -> Event:
        """Queue work beside the program's; it may use the results of complete events."""

    @abstractmethod
    def for_aside(self, called: Event) -> Callable[[], Any]:
        """Return a function by which work beside the program takes a writing ``call``'s result."""

    @abstractmethod
    def spare_bytes(self, held: int) -> int:
        """Return how much of the GPU's memory the library may keep from one step to the next.

        Args:
            held: the most that it has kept since the last call; the result includes that.
        """

    @abstractmethod
    def upload(self, values: Bytes) -> Any:
        """Return a complete copy of an array as a tensor on the GPU; None if it does not fit."""

    @abstractmethod
    def download(self, uploaded: Any, out: Bytes) -> None:
        """Copy the result of ``upload`` back, and wait."""

    @abstractmethod
    def call(
        self,
        chunks: Chunks,
        inputs: Mapping[str, Sequence[Any] | None],
        work: Callable[[Mapping[str, Any]], Any],
        *,
        writes: bool,
    ) -> Event:
        """Call ``work`` with a flat tensor for each input; the result is what it returns.

        An input is None for the slot of that name, or has the bytes of each chunk: as parts of
        uploads, or as arrays of the host. If it ``writes``, all are copied back.
        """

    @abstractmethod
    def codec(self, sparse: Any, sizes: Sequence[int]) -> Any:
        """Return a sparse codec for the tensors of ``call``, and chunks of these sizes."""

    @abstractmethod
    def broadcast(
        self, slot: str, chunks: Chunks, root: int, number: int, *, sends: bool, keeps: bool
    ) -> Callable[[], bool]:
        """Start to copy x from the node's rank at place ``root`` to its other ranks.

        All of them must call, in one order. Call the result until it returns True.

        Args:
            slot: of x.
            chunks: of x.
            root: the sender's place in the node.
            number: differs between broadcasts that run at the same time.
            sends: whether this rank is the sender.
            keeps: whether this rank writes what it receives to x.
        """

    @abstractmethod
    def synchronize(self) -> None:
        """Wait until the program's work on the GPU is complete."""

    @abstractmethod
    def reduced(self) -> None:
        """Note that the program's stream holds all work up to the end of a gradient reduction."""

    @abstractmethod
    def skipped_step(self) -> AbstractContextManager[None]:
        """Return a context whose work does not wait for what was queued after ``reduced``.

        That may be a collective of the program, which waits for peers that wait for this round.
        """


def size_of(chunk: Chunk) -> int:
    """Return the number of values in a chunk."""
    return chunk.nbytes // dtype_of(chunk.dtype).itemsize


def batches(
    items: Iterable[Item],
    size: Callable[[Item], int],
    kind: Callable[[Item], Hashable],
    times: int = 1,
) -> Iterator[list[Item]]:
    """Group items of the same kind, in their order, into batches of up to ``times · BATCH``."""
    growing: dict[Hashable, tuple[list[Item], int]] = {}
    for item in items:
        batch, values = growing.get(key := kind(item), ([], 0))
        if batch and values + size(item) > times * BATCH:
            yield batch
            batch, values = [], 0
        batch.append(item)
        growing[key] = batch, values + size(item)
    yield from (batch for batch, _ in growing.values())


def chunk_batches(chunks: Iterable[Chunk], times: int = 1) -> Iterator[list[Chunk]]:
    """Group chunks into batches, each in the order of its addresses."""
    for batch in batches(chunks, size_of, lambda chunk: chunk.dtype, times):
        yield sorted(batch, key=lambda chunk: chunk.start)


def cut(start: int, stop: int, dtype: str) -> Iterator[Chunk]:
    """Yield a range of addresses in chunks that fit into a batch."""
    most = BATCH * dtype_of(dtype).itemsize
    for first in range(start, stop, most):
        yield Chunk(-1, -1, first, min(first + most, stop), dtype)


def cut_grains(layout: Layout) -> Iterator[Chunk]:
    """Yield the whole address space in chunks that fit into a batch."""
    for grain in layout.grains:
        yield from cut(*grain)


def joined(chunks: Iterable[Chunk]) -> list[Chunk]:
    """Return the same addresses in the same order, with neighbours joined."""
    found: list[Chunk] = []
    for chunk in chunks:
        if found and found[-1].stop == chunk.start:
            found[-1] = replace(found[-1], stop=chunk.stop)
        else:
            found.append(chunk)
    return found


class Collector(Generic[Item]):
    """Collects items that come in any order into batches that are fixed in advance.

    So the number of kernels does not depend on when messages arrive.
    """

    def __init__(self, fixed: Iterable[list[Item]]) -> None:
        self._batch_of: dict[Item, list[Item]] = {}
        self._missing: dict[int, int] = {}
        for batch in fixed:
            self.expect(batch)

    def expect(self, batch: list[Item]) -> None:
        """Add a batch, none of whose items has come yet."""
        self._batch_of.update(dict.fromkeys(batch, batch))
        self._missing[id(batch)] = len(batch)

    def __contains__(self, item: Item) -> bool:
        return item in self._batch_of

    def add(self, item: Item) -> list[Item]:
        """Return the item's batch if it is complete now; otherwise an empty list."""
        batch = self._batch_of[item]
        self._missing[id(batch)] -= 1
        return [] if self._missing[id(batch)] else batch

"""The gradients that backward has finished, for rounds that start before it ends."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter, is_
from typing import Any, NamedTuple

import numpy as np
import torch

from gossip_hvd.buffer import device
from gossip_hvd.buffer.device import Event, Stopwatch
from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.torch.core.device.cuda import Streams
from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory
from gossip_hvd.torch.core.step.predicted_step import Place

NOT_READY = (
    "some gradients are sparse, or not final before backward ends, as with a later hook on the "
    "parameter, a block that is used twice in re-entrant checkpoints, or CPU offload"
)

GROUPS = 8
"""On a GPU a model is cut into at least so many groups, unless they would be very small."""


class Batch:
    """Buckets that a round gets together; only on a fast link are there several.

    Attributes:
        parameters: of all buckets, in the order of backward.
        nbytes: of their fields.
        polls: for each bucket that may still be under way, tells whether the node has averaged it.
        fields: those that can be read; known once the batch is released.
    """

    def __init__(self) -> None:
        self.parameters: list[torch.Tensor] = []
        self.polls: list[Callable[[], bool]] = []
        self.fields: list[int] = []
        self.nbytes = 0

    def is_averaged(self) -> bool:
        """Return whether the node has averaged all its gradients."""
        while self.polls and self.polls[-1]():
            self.polls.pop()
        return not self.polls


class ChunkContent(NamedTuple):
    """The place of each field in a chunk, and the indices of the chunk's bytes of padding."""

    places: dict[int, Place]
    padding: Array

    @classmethod
    def of(cls, layout: Layout, chunk: Chunk) -> ChunkContent:
        """Find the content of a chunk, which is the same in every step."""
        places, padding, end = {}, list[int](), 0
        for i, a, b in layout.pieces(chunk.start, chunk.stop):
            size = layout.fields[i].itemsize
            places[i] = (a - layout.offsets[i]) // size, (b - a) // size, (a - chunk.start) // size
            padding += range(end, a - chunk.start)
            end = b - chunk.start
        return cls(places, np.array([*padding, *range(end, chunk.nbytes)], np.intp))


class GradientEvents:
    """Tells when a GPU has computed gradients whose hooks have run, by one event for each group.

    Args:
        memory: the model's.
        measure: queues work on a group's gradients, and returns its event.
    """

    def __init__(self, memory: DeviceMemory, measure: Callable[[list[int]], Event]) -> None:
        self._fields, self._measure = memory.layout.fields, measure
        total = sum(field.size for field in self._fields)
        self._limit = min(max(total // GROUPS, device.BATCH // 4), device.BATCH)
        self._reducing: deque[tuple[int, Callable[[], bool]]] = deque()
        self._group, self._size = list[int](), 0
        self._events: dict[int, Event] = {}

    def add(self, fields: Iterable[int], averaged: Callable[[], bool]) -> None:
        """These fields follow; a stream has their gradients once ``averaged()``."""
        self._reducing.extend((field, averaged) for field in fields)
        while self._reducing and self._reducing[0][1]():
            field, _ = self._reducing.popleft()
            if self._size + self._fields[field].size > self._limit:
                self._close_group()
            self._group.append(field)
            self._size += self._fields[field].size
        if self._size >= self._limit:
            self._close_group()

    def is_complete(self, field: int) -> bool:
        """Return whether any stream may read this gradient; any thread may ask."""
        return (event := self._events.get(field)) is not None and event.done()

    def close(self) -> None:
        """Queue the last event; the node has averaged all gradients."""
        self.add((), bool)
        self._close_group()

    def wait(self) -> None:
        """Block until all gradients are complete; see ``close``."""
        self.close()
        for event in reversed([*self._events.values()]):  # One wait is enough.
            event.wait()

    def _close_group(self) -> None:
        if self._group:
            self._events.update(dict.fromkeys(self._group, self._measure(self._group)))
        self._group, self._size = [], 0


class ReadyGradients:
    """The ``Source`` of an all-reduce; see ``engine/flights/backward.py``.

    Args:
        memory: the model's.
        parameters: of each field.

    Attributes:
        blocked_by: why the last backward has left most of the model unsent; empty if it has not.
    """

    def __init__(self, memory: TorchMemory, parameters: Sequence[torch.Tensor]) -> None:
        self._memory, self._parameters = memory, parameters
        self._fields = {id(p): i for i, p in enumerate(parameters)}
        self._gradients: dict[int, torch.Tensor] = {}  # this rank's part of each, by field
        self._whole: list[torch.Tensor] = []  # the program's tensors, in the same order
        self._versions: list[int] = []  # of those, when they were added
        self._batch = Batch()  # not released yet
        self._batches: dict[int, Batch] = {}  # by field
        self._contents: dict[tuple[int, int], ChunkContent] = {}  # by the chunk's addresses
        self._nbytes = [field.nbytes for field in memory.layout.fields]
        self._device = memory if isinstance(memory, DeviceMemory) else None
        self._events: GradientEvents | None = None  # during backward on a GPU
        self._aside: set[int] = set()  # fields whose gradients the side stream has
        self._bytes_by_id = Counter(dict(zip(map(id, parameters), self._nbytes, strict=True)))
        self._retried = False
        self._refused: Counter[str] = Counter()  # bytes that were ready and not sent, by cause
        self.intact, self.blocked_by = True, ""

    def begin(self) -> None:
        """A backward begins that ends with a reduction; the last one may have raised."""
        self._retried, self.intact = bool(self._gradients), False
        self._batch, self._aside = Batch(), set()

    @property
    def streams(self) -> Streams | None:
        """Of the model's GPU; None if rounds run on the host."""
        return self._device.streams if self._device else None

    def hold(
        self, parameters: Sequence[torch.Tensor], averaged: Callable[[], bool], aside: bool
    ) -> int:
        """Add gradients that are final once ``averaged()`` to the batch; return its bytes.

        If ``aside``, a GPU's side stream has them then, and otherwise the program's stream.
        """
        if aside:
            self._aside.update(self._fields.get(id(parameter), -1) for parameter in parameters)
        batch = self._batch
        batch.parameters += parameters
        batch.polls.append(averaged)
        batch.nbytes += sum(map(self._bytes_by_id.__getitem__, map(id, parameters)))
        return batch.nbytes

    @property
    def is_holding(self) -> bool:
        """Whether the batch has a bucket."""
        return bool(self._batch.polls)

    def release(self) -> list[int]:
        """End the batch, and return those of its fields that can be read."""
        batch, self._batch = self._batch, Batch()
        memory, known, new = self._memory, self._gradients, dict[int, Any]()
        for parameter in batch.parameters:
            i, gradient = self._fields.get(id(parameter)), parameter.grad
            if not (i is None or gradient is None or i in known or gradient.is_sparse):
                new[i] = gradient
        parts = dict(zip(new, memory.parts(new, [*new.values()]), strict=True))
        for i in memory.misfits(parts, parts.values()):
            del new[i], parts[i]
        known.update(parts)
        self._whole += new.values()
        self._versions += map(attrgetter("_version"), new.values())
        fields = batch.fields = [*new]
        self._batches.update(dict.fromkeys(fields, batch))
        if self._device:
            self._events = self._events or GradientEvents(self._device, self._measure)
            self._events.add(fields, batch.is_averaged)
        return fields

    def end(self, unsent_bytes: int) -> None:
        """Backward is over, and all is read; a field that was refused leaves its chunk unsent."""
        if self._device:  # The program must neither change nor free what is still being read.
            self._device.streams.join()
            self._events = None
        self._note_changes()
        nbytes, refused = self._nbytes, self._refused
        if len(self._gradients) < len(nbytes):
            refused[NOT_READY] = sum(n for i, n in enumerate(nbytes) if i not in self._gradients)
        blocked = refused and 2 * max(refused.total(), unsent_bytes) > sum(nbytes)
        self.blocked_by = refused.most_common(1)[0][0] if blocked else ""
        self._gradients, self._batches, self._retried, self._refused = {}, {}, False, Counter()
        self._whole, self._versions = [], []

    def _note_changes(self) -> None:
        """Find out whether the round must be repeated, since a gradient has changed."""
        unchanged = self._are_unchanged(self._gradients, self._whole, self._versions)
        self.intact = unchanged and not self._retried

    def _are_unchanged(self, fields: Iterable[int], known: list[Any], versions: list[int]) -> bool:
        """Return whether these fields still have the known gradients, in these versions."""
        same = all(map(is_, self._present(fields), known))
        return same and [g._version for g in known if g is not None] == versions

    def _present(self, fields: Iterable[int]) -> list[Any]:
        """Return what the parameters of these fields have in ``grad`` now."""
        return [*map(attrgetter("grad"), map(self._parameters.__getitem__, fields))]

    def note_overflow(self) -> None:
        """The gradient of some rank is not finite, so the step may be skipped."""

    def before_step(self) -> None:
        """The optimizer is about to step."""

    def after_step(self) -> None:
        """It has stepped."""

    def is_averaged(self, field: int) -> bool:
        """See ``Source``."""
        if self._device:
            return (events := self._events) is not None and events.is_complete(field)
        batch = self._batches.get(field)
        return batch is not None and (not batch.polls or batch.is_averaged())

    def accepts(self, field: int) -> bool:
        """All that is ready."""
        return True

    def read(self, chunk: Chunk, out: Bytes) -> None:
        """Copy the gradients of a chunk."""
        self.gradients([chunk]).read(GRADIENTS, chunk.start, chunk.stop, out)

    def gradients(self, chunks: Sequence[Chunk]) -> TorchMemory:
        """See ``EarlyGradients``."""
        pieces = self._memory.layout.pieces
        fields = (i for chunk in chunks for i, _, _ in pieces(chunk.start, chunk.stop))
        self._memory.load_gradients({i: self._gradients[i] for i in fields})
        return self._memory

    def tensors(self, fields: Sequence[int]) -> list[torch.Tensor]:
        """See ``EarlyGradients``."""
        return [self._gradients[i] for i in fields]

    def packed(self, chunks: Sequence[Chunk]) -> torch.Tensor:
        """See ``DeviceSource``. If the GPU has no room for the batch, the host collects it."""
        assert self._device is not None
        return self._device.unless_full(
            lambda: self._pack(chunks),
            lambda: torch.cat([self._pack([chunk]).cpu() for chunk in chunks]),
        )

    def _pack(self, chunks: Sequence[Chunk]) -> torch.Tensor:
        """Return the gradients of a batch on a GPU."""
        assert self._device is not None
        return self._device.scattered(chunks, self._gradients.__getitem__).pack()

    def wait(self) -> None:
        """See ``DeviceSource``."""
        if self._events:
            self._events.wait()

    def stopwatch(self) -> Stopwatch:
        """See ``DeviceSource``."""
        assert self._device is not None
        return self._device.stopwatch(self._queue_behind([*self._gradients], lambda: None))

    def _measure(self, fields: list[int]) -> Event:
        """Return an event behind these gradients."""
        return self._queue_behind(fields, lambda: None)

    def _queue_behind(self, fields: Sequence[int], work: Callable[[], Any]) -> Event:
        """Queue work that waits for these gradients, and if possible not for later ones."""
        assert self._device is not None
        streams, are_aside = self._device.streams, [field in self._aside for field in fields]
        if all(are_aside) and self._aside:
            return streams.aside(work)
        if any(are_aside):
            streams.join()
        return streams.here(work)

    def _weights(self, field: int) -> torch.Tensor:
        return self._memory.part(self._parameters[field], self._parameters[field])

    def _open(self, chunk: Chunk, out: Bytes) -> tuple[dict[int, Place], torch.Tensor]:
        """Clear the padding in ``out``; return the place of each field, and ``out`` as a tensor."""
        key = chunk.start, chunk.stop
        if key not in self._contents:
            self._contents[key] = ChunkContent.of(self._memory.layout, chunk)
        places, padding = self._contents[key]
        if padding.size:
            out[padding] = 0
        return places, torch.frombuffer(out, dtype=getattr(torch, chunk.dtype))

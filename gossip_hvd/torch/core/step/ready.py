"""The gradients that backward has finished, for rounds that start before it ends."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence

import torch

from gossip_hvd.buffer import device
from gossip_hvd.buffer.device import Event
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory, flat

Piece = tuple[int, slice, torch.Tensor]
"""A field, which of its elements lie in a chunk, and the host memory for them."""

NOT_READY = (
    "most gradients are sparse, or not final before backward ends, as with a later hook on the "
    "parameter, a block that is used twice in re-entrant checkpoints, or CPU offload"
)

GROUPS = 8
"""On a GPU a model is cut into at least so many groups, unless they would be very small."""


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
        """These fields follow; the program's stream has their gradients once ``averaged()``."""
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

    def wait(self) -> None:
        """Block until all gradients are complete; the node has averaged them."""
        self.add((), bool)
        self._close_group()
        for event in reversed([*self._events.values()]):  # One wait is enough.
            event.wait()

    def _close_group(self) -> None:
        if self._group:
            self._events.update(dict.fromkeys(self._group, self._measure(self._group)))
        self._group, self._size = [], 0


class ReadyGradients:
    """The ``Source`` of an all-reduce; see ``engine/backward.py``.

    Args:
        memory: the model's.
        parameters: of each field.

    Attributes:
        blocked_by: why the last backward has left most of the model unsent; empty if it has not.
    """

    def __init__(self, memory: TorchMemory, parameters: Sequence[torch.Tensor]) -> None:
        self._memory, self._parameters = memory, parameters
        self._fields = {id(p): i for i, p in enumerate(parameters)}
        # This rank's part of each, the program's tensor, and its version.
        self._gradients: dict[int, tuple[torch.Tensor, torch.Tensor, int]] = {}
        self._averaged: dict[int, Callable[[], bool]] = {}
        self._device = memory if isinstance(memory, DeviceMemory) else None
        self._events: GradientEvents | None = None  # during backward on a GPU
        self._retried = False
        self._refused: Counter[str] = Counter()  # bytes that were ready and not sent, by cause
        self.intact, self.blocked_by = True, ""

    def begin(self) -> None:
        """A backward begins that ends with a reduction; the last one may have raised."""
        self._retried, self.intact = bool(self._gradients), False

    def add(self, parameters: Iterable[torch.Tensor], averaged: Callable[[], bool]) -> list[int]:
        """These gradients are final once ``averaged()``; returns the fields that can be read."""
        fields = []
        for parameter in parameters:
            i, gradient = self._fields.get(id(parameter)), parameter.grad
            if i is None or gradient is None or i in self._gradients:
                continue
            if gradient.is_sparse:
                continue
            own = self._memory.part(parameter, gradient)
            if self._memory.fits(i, self._weights(i)) and self._memory.fits(i, own):
                self._gradients[i] = own, gradient, gradient._version
                self._averaged[i] = averaged
                fields.append(i)
        if self._device:
            self._events = self._events or GradientEvents(self._device, self._measure)
            self._events.add(fields, averaged)
        return fields

    def end(self) -> None:
        """Backward is over, and all is read."""
        if self._device:  # The program must neither change nor free what is still being read.
            self._device.streams.join()
            self._events = None
        self.intact = not self._retried and all(
            self._parameters[i].grad is gradient and gradient._version == version
            for i, (_, gradient, version) in self._gradients.items()
        )
        layout, refused = self._memory.layout, self._refused
        if len(self._gradients) < len(layout.fields):
            missing = (f for i, f in enumerate(layout.fields) if i not in self._gradients)
            refused[NOT_READY] = sum(field.nbytes for field in missing)
        blocked = refused and 2 * refused.total() > sum(field.nbytes for field in layout.fields)
        self.blocked_by = refused.most_common(1)[0][0] if blocked else ""
        self._gradients, self._averaged, self._retried, self._refused = {}, {}, False, Counter()

    def before_step(self) -> None:
        """The optimizer is about to step."""

    def after_step(self) -> None:
        """It has stepped."""

    def is_averaged(self, field: int) -> bool:
        """See ``Source``."""
        if self._device:
            return (events := self._events) is not None and events.is_complete(field)
        return (averaged := self._averaged.get(field)) is not None and averaged()

    def accepts(self, field: int) -> bool:
        """All that is ready."""
        return True

    def read(self, chunk: Chunk, out: Bytes) -> None:
        """Copy the gradients of a chunk."""
        for i, where, host in self._pieces(chunk, out):
            host.copy_(flat(self._gradients[i][0])[where])

    def packed(self, chunks: Sequence[Chunk]) -> torch.Tensor:
        """See ``DeviceSource``."""
        assert self._device is not None
        return self._device.scattered(chunks, lambda i: self._gradients[i][0]).pack()

    def wait(self) -> None:
        """See ``DeviceSource``."""
        if self._events:
            self._events.wait()

    def _measure(self, fields: list[int]) -> Event:
        """Return an event behind these gradients in the program's stream."""
        assert self._device is not None
        return self._device.streams.here(lambda: None)

    def _weights(self, field: int) -> torch.Tensor:
        return self._memory.part(self._parameters[field], self._parameters[field])

    def _pieces(self, chunk: Chunk, out: Bytes) -> Iterator[Piece]:
        """What each field has in a chunk; clears the padding in ``out``."""
        layout, end = self._memory.layout, 0
        for i, a, b in layout.pieces(chunk.start, chunk.stop):
            offset, size = layout.offsets[i], layout.fields[i].itemsize
            out[end : a - chunk.start], end = 0, b - chunk.start
            host = torch.from_numpy(out[a - chunk.start : end]).view(getattr(torch, chunk.dtype))
            yield i, slice((a - offset) // size, (b - offset) // size), host
        out[end:] = 0

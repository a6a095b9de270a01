"""The gradients that backward has finished, for rounds that start before it ends."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence

import torch

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.torch.training.tensor_memory import TorchMemory, flat

Piece = tuple[int, slice, torch.Tensor]
"""A field, which of its elements lie in a chunk, and the host memory for them."""

NOT_READY = (
    "most gradients are sparse, or not final before backward ends, as with a later hook on the "
    "parameter, a block that is used twice in re-entrant checkpoints, or CPU offload"
)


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
        self._memory.follow()
        return fields

    def end(self) -> None:
        """Backward is over, and all is read."""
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
        return (averaged := self._averaged.get(field)) is not None and averaged()

    def accepts(self, field: int) -> bool:
        """All that is ready."""
        return True

    def read(self, chunk: Chunk, out: Bytes) -> None:
        """Copy the gradients of a chunk."""
        pieces = list(self._pieces(chunk, out))

        def work() -> None:
            for i, where, host in pieces:
                host.copy_(flat(self._gradients[i][0])[where], non_blocking=True)

        self._memory.aside(work)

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

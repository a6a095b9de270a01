"""What a memory on a GPU, a *card*, does besides: it copies and mixes cells while the host goes on.

Such a memory has no stretches, and its ``read`` and ``write`` wait for the card. The calls here
only begin their work. Arrays that they were given must be left alone until it is complete.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array

Peak = Callable[[], float]
"""Waits until some work is complete; returns the largest magnitude of its values, or their NaN."""

Terms = Sequence[tuple[float, Array]]
"""The weight wⱼ and the values rⱼ of each peer."""

Work = Callable[[Mapping[str, Any]], None]
"""Is given one chunk of a slot and of the method's arrays, as arrays or as tensors."""


class Card(ABC):
    """The part of a ``Memory`` whose slots lie on a card; x is one cell of a slot."""

    @abstractmethod
    def pinned(self, nbytes: int) -> Bytes:
        """Memory of the host that the card reads and writes by itself."""

    @abstractmethod
    def fetch(self, slot: str, cell: Chunk, out: Array, *, late: bool) -> Peak:
        """``out ← x``, rounded to its dtype; only if ``late`` may x change meanwhile.

        The peak is that of x if ``out`` is float16, which may be too narrow for it; otherwise 0.
        """

    @abstractmethod
    def mix(
        self, slot: str, cell: Chunk, sent: Array | None, terms: Terms, *, predicted: bool = False
    ) -> Peak:
        """``x ← x + Σⱼ wⱼ (rⱼ − sent)`` in one more cell of memory; None stands for x itself.

        If ``sent`` was ``predicted`` and equals x, the bits are those for None.
        """

    @abstractmethod
    def change(self, cell: Chunk, sent: Array, terms: Terms) -> tuple[Any, Peak]:
        """``Σⱼ wⱼ (rⱼ − sent)``, which stays on the card; from any thread."""

    @abstractmethod
    def add(self, slot: str, cell: Chunk, change: Any) -> Peak:
        """``x ← x + change``, for a change that is complete."""

    @abstractmethod
    def upload(self, values: Bytes) -> Any:
        """A copy on the GPU, when it is complete."""

    @abstractmethod
    def download(self, uploaded: Any, out: Bytes) -> None:
        """Copy the result of ``upload`` back, and wait."""

    @abstractmethod
    def call(
        self, slot: str, cell: Chunk, arrays: Mapping[str, Any], work: Work, *, writes: bool
    ) -> None:
        """Call ``work`` with x and these parts of uploads as tensors, by name, and wait."""

    @abstractmethod
    def codec(self, sparse: Any) -> Any:
        """``encode`` and ``summed`` of a sparse codec for tensors, to be used within ``call``."""

    @abstractmethod
    def before_save(self, wait: Callable[[], None]) -> None:
        """Let the next ``save`` begin with this call."""

    @abstractmethod
    def finish(self) -> None:
        """Wait until the program's work, and all fetches and changes, are complete."""

"""The memory that a flight receives into and sends from; it is kept from round to round."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from itertools import accumulate

import numpy as np

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.cells import Key


class Arena:
    """One block of memory with a place for each slot and cell.

    If the next round asks for the same sizes, every place stays where it is.

    Attributes:
        allocate: gives so many bytes.
    """

    def __init__(self) -> None:
        self._memory: Bytes = np.empty(0, np.uint8)
        self._sizes: dict[Key, int] = {}
        self._starts: dict[Key, int] = {}
        self._total = 0
        self.allocate: Callable[[int], Bytes] = partial(np.empty, dtype=np.uint8)

    @property
    def nbytes(self) -> int:
        """Bytes held."""
        return int(self._memory.nbytes)

    def lay(self, sizes: Mapping[Key, int]) -> None:
        """Give each key a place of so many bytes; memory is allocated at the first use."""
        if sizes != self._sizes:
            self._sizes = dict(sizes)
            *starts, self._total = accumulate(sizes.values(), initial=0)
            self._starts = dict(zip(sizes, starts, strict=True))

    def place(self, key: Key, size: int) -> Bytes:
        """The place of ``key``, or new memory if it has none."""
        return self[key] if key in self._starts else np.empty(size, np.uint8)

    def __getitem__(self, key: Key) -> Bytes:
        """The place of ``key``."""
        if self._total > self._memory.nbytes:
            self._memory = self.allocate(self._total)
        start = self._starts[key]
        return self._memory[start : start + self._sizes[key]]


class Lane:
    """The memory of one flight; flights that follow each other share one."""

    def __init__(self) -> None:
        self.incoming, self.outgoing = Arena(), Arena()

    def lay(self, incoming: Mapping[Key, int], outgoing: Mapping[Key, int]) -> None:
        """See ``Arena.lay``."""
        self.incoming.lay(incoming)
        self.outgoing.lay(outgoing)

"""A copy of the payload slots, on which rounds run while the user's weights must not change.

If a step is skipped, for example by a loss scaler, peers still wait for its round, so it must run
at once. But weights may change only inside ``optimizer.step()`` and in calls whose name says so.
Otherwise they could change between a forward and its backward, and the gradient would be wrong. So
such a round runs on a copy, x' = R(x), and the next step begins with

    x ← x + (x' − x_then)

This is x' unless x has changed meanwhile. What one node adds, another subtracts, so the mean over
nodes is correct.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from gossip_hvd.buffer.device import cut, cut_grains
from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes, Memory, PlainMemory
from gossip_hvd.buffer.mixing import accumulator, dtype_of, minus


class Deferred:
    """Memory that replaces another one; see ``buffer.memory.Memory``.

    Args:
        under: the user's tensors.
        layout: of the address space.
        slots: those that may not change yet; all others are read and written directly.
    """

    def __init__(self, under: Memory, layout: Layout, slots: Iterable[str]) -> None:
        self.under, self._layout = under, layout
        self.then, self.now = PlainMemory(), PlainMemory()
        under.load(slots)
        for slot in slots:
            self.then[slot] = np.empty(layout.nbytes, np.uint8)
            under.read(slot, 0, layout.nbytes, self.then[slot])
            self.now[slot] = self.then[slot].copy()

    @property
    def slots(self) -> Iterable[str]:
        """All slots of the underlying memory."""
        return self.under.slots

    def stretch(self, slot: str, start: int, stop: int) -> Bytes | None:
        """The bytes of these addresses; those of the copy for a deferred slot."""
        return self._of(slot).stretch(slot, start, stop)

    def read(self, slot: str, start: int, stop: int, out: Bytes) -> None:
        """See ``Memory.read``."""
        self._of(slot).read(slot, start, stop, out)

    def write(self, slot: str, start: int, stop: int, values: Bytes) -> None:
        """See ``Memory.write``."""
        self._of(slot).write(slot, start, stop, values)

    def load(self, slots: Iterable[str]) -> None:
        """Load the slots that are not deferred."""
        self.under.load([slot for slot in slots if slot not in self.now])

    def save(self, slots: Iterable[str]) -> None:
        """Save the slots that are not deferred."""
        self.under.save([slot for slot in slots if slot not in self.now])

    def commit(self) -> None:
        """Copy the changes into the user's tensors."""
        whole = [*cut_grains(self._layout)]
        changed = [slot for slot in self.now if self._has_changed(slot, whole)]
        self.under.load(changed)
        for slot in changed:
            for grain in self._layout.grains:
                self._commit_grain(slot, [*cut(*grain)])
        self.under.save(changed)

    def _commit_grain(self, slot: str, chunks: Sequence[Chunk]) -> None:
        """Work on one chunk at a time, so that the host needs no further copy of the model."""
        if not self._has_changed(slot, chunks):
            return
        is_unedited = all(_are_equal(self.under, self.then, slot, chunk) for chunk in chunks)
        for chunk in chunks:
            values = _bytes_in(self.now, slot, chunk)
            if not is_unedited:
                kind = dtype_of(chunk.dtype)
                wide = accumulator(kind)
                total = _bytes_in(self.under, slot, chunk).view(kind).astype(wide)
                total += minus(
                    values.view(kind), _bytes_in(self.then, slot, chunk).view(kind), wide
                )
                values = total.astype(kind).view(np.uint8)
            self.under.write(slot, chunk.start, chunk.stop, values)

    def _has_changed(self, slot: str, chunks: Sequence[Chunk]) -> bool:
        return not all(_are_equal(self.now, self.then, slot, chunk) for chunk in chunks)

    def _of(self, slot: str) -> Memory:
        return self.now if slot in self.now else self.under


def _are_equal(one: Memory, other: Memory, slot: str, chunk: Chunk) -> bool:
    return np.array_equal(_bytes_in(one, slot, chunk), _bytes_in(other, slot, chunk))


def _bytes_in(memory: Memory, slot: str, chunk: Chunk) -> Bytes:
    """Return a chunk's bytes, to be read; a copy unless they are one piece of host memory."""
    found = memory.stretch(slot, chunk.start, chunk.stop)
    if found is None:
        found = np.empty(chunk.nbytes, np.uint8)
        memory.read(slot, chunk.start, chunk.stop, found)
    return found

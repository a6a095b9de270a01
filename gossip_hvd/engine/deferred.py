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

from collections.abc import Iterable

import numpy as np

from gossip_hvd.buffer.layout import Layout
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
        changed = [slot for slot in self.now if not np.array_equal(self.now[slot], self.then[slot])]
        self.under.load(changed)
        for slot in changed:
            for start, stop, dtype in self._layout.grains:
                self._commit_grain(slot, start, stop, dtype)
        self.under.save(changed)

    def _commit_grain(self, slot: str, start: int, stop: int, dtype: str) -> None:
        then, now = self.then[slot][start:stop], self.now[slot][start:stop]
        if np.array_equal(then, now):
            return
        here = self.under.stretch(slot, start, stop)
        if here is None:
            here = np.empty(stop - start, np.uint8)
            self.under.read(slot, start, stop, here)
        if np.array_equal(here, then):
            self.under.write(slot, start, stop, now)
            return
        kind = dtype_of(dtype)
        wide = accumulator(kind)
        total = here.view(kind).astype(wide)
        total += minus(now.view(kind), then.view(kind), wide)
        self.under.write(slot, start, stop, total.astype(kind).view(np.uint8))

    def _of(self, slot: str) -> Memory:
        return self.now if slot in self.now else self.under

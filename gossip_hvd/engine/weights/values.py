"""What a method reads and changes on one rank, and the calls in which it does so between rounds."""

from __future__ import annotations

import struct
import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from gossip_hvd.buffer.device import WIDE, Device, Event, chunk_batches, cut, cut_grains, joined
from gossip_hvd.buffer.layout import Chunk, Layout, Span
from gossip_hvd.buffer.memory import Bytes, FieldMemory, Memory
from gossip_hvd.buffer.mixing import (
    Array,
    Scattered,
    accumulator,
    cache_blocks,
    dtype_of,
    scattered,
)
from gossip_hvd.engine.weights.deferred import Deferred
from gossip_hvd.engine.weights.method_arrays import MethodArrays
from gossip_hvd.methods.contract import RATE, Arrival, Context, Method, Slots, State
from gossip_hvd.methods.drift_correction import AHEAD
from gossip_hvd.methods.plan import WEIGHTS, Stage


class Views(dict[str, Array]):
    """One range of addresses of every slot and array, by name.

    Attributes:
        start, stop: the range.
        gathered: the slots that do not lie in one piece of memory, and so are copies.
    """

    def __init__(self, start: int, stop: int) -> None:
        super().__init__()
        self.start, self.stop = start, stop
        self.gathered: list[str] = []


class Snapshot(NamedTuple):
    """Copies of some chunks of a slot.

    Attributes:
        restore: puts them back; the slot must be loaded before, and saved afterwards.
        read: writes them to their addresses in an array of the layout's size; any thread may.
    """

    restore: Callable[[], None]
    read: Callable[[Bytes], None]


class Values:
    """All values of one model on one rank.

    Args:
        memory: the payload slots, whole on every rank, wherever the framework keeps them.
        layout: of the address space.
        shard: the ranges that this rank carries, in order.

    Attributes:
        device: the model's own memory if it is on a GPU; otherwise None.
        rates: the learning rate, one for all fields or one a field; None if not reported.
    """

    def __init__(self, memory: Memory, layout: Layout, shard: Sequence[Span]) -> None:
        self.memory, self._layout, self._shard = memory, layout, shard
        self._starts = [span.start for span in shard]
        *self._places, nbytes = accumulate((span.nbytes for span in shard), initial=0)
        own = memory.under if isinstance(memory, Deferred) else memory
        self.device = own if isinstance(own, Device) else None
        self._arrays = MethodArrays(nbytes, self.device)
        self._replicas = MethodArrays(layout.nbytes, self.device)
        self._ahead = MethodArrays(nbytes, self.device)
        self._steps = 0
        self._bytes_placed = 0  # on the GPU, before the last step
        self._bytes_in_rounds = 0  # that the last round has asked to keep there, if it could
        self.rates: float | Sequence[float] | None = None

    @property
    def arrays(self) -> dict[str, Bytes]:
        """The method's own, this rank's ranges only, end to end; do not keep them beyond a step."""
        return self._arrays.on_host()

    @property
    def replicas(self) -> dict[str, Bytes]:
        """The method's arrays that are whole on every rank; do not keep them beyond a step."""
        return self._replicas.on_host()

    @property
    def ahead(self) -> Bytes | None:
        """The array of ``drift_correction``, laid out as ``arrays`` are; None if none is kept."""
        return self._ahead.on_host().get(AHEAD)

    def ahead_of(self, chunk: Chunk) -> Array:
        """Return a chunk's part of ``ahead``, in place."""
        place = self.in_arrays(chunk.start, chunk.stop)
        return self._ahead.on_host()[AHEAD][place].view(dtype_of(chunk.dtype))

    def keep_ahead(self, *, needed: bool) -> None:
        """Make the array ``ahead`` unless it exists, or free it."""
        if needed:
            self._ahead.add(AHEAD)
        else:
            self._ahead.remove(AHEAD)

    def learn(self, rates: float | Sequence[float]) -> None:
        """Set the learning rate of the next step: one for all fields, or one for each."""
        several = [rates] if isinstance(rates, int | float) else rates
        self.rates = float(several[0]) if len(set(several)) == 1 else several

    def allocate(self, method: Method) -> None:
        """Make the method's own arrays, unless they exist."""
        for name in method.arrays:
            self._arrays.add(name)
        for name in method.replicas:
            self._replicas.add(name)

    def place_arrays(self) -> None:
        """Move the method's arrays to the GPU or back, as its memory allows; before every step.

        The replicas have priority: a step passes over all of them, but over a part of the others.
        """
        self._steps += 1
        kinds = self._replicas, self._arrays, self._ahead
        if self.device is not None and (any(kinds) or self._bytes_placed):
            room = self._spare_bytes()
            for arrays in kinds:
                room = arrays.place(room)
            self._bytes_placed = sum(arrays.bytes_on_device for arrays in kinds)

    def offload_arrays(self) -> None:
        """Leave all of the GPU to the program until its next step has ended."""
        self._arrays.on_host()
        self._replicas.on_host()
        self._ahead.on_host()

    def _spare_bytes(self) -> int:
        """See ``Device.spare_bytes``. The first backward pass has no state of the optimizer yet."""
        if self.device is None or self._steps < 2:
            return 0
        return self.device.spare_bytes(self._bytes_placed + self._bytes_in_rounds)

    def reserve_on_device(self, nbytes: int) -> bool:
        """Return whether rounds may keep so many bytes on the GPU, beside the method's arrays."""
        has_room = self._bytes_placed + nbytes <= self._spare_bytes()
        self._bytes_in_rounds = nbytes * has_room
        return has_room

    @property
    def deferred(self) -> Deferred | None:
        """The copy of the weights that rounds change since ``defer``; None if there is none."""
        return self.memory if isinstance(self.memory, Deferred) else None

    def defer(self, slots: Sequence[str]) -> None:
        """From now on rounds change a copy of these slots."""
        if self.deferred is None:
            self.memory = Deferred(self.memory, self._layout, slots)

    def undefer(self, *, commit: bool) -> None:
        """Go on without the copy; its changes are committed or lost."""
        if (deferred := self.deferred) is not None:
            self.memory = deferred.under
            if commit:
                deferred.commit()

    def lies_in_place(self, slot: str, chunk: Chunk) -> bool:
        """Whether a chunk is one piece of memory, which can be sent and mixed where it lies."""
        return self.memory.stretch(slot, chunk.start, chunk.stop) is not None

    def of(self, slot: str, chunk: Chunk) -> Array:
        """One slot of a chunk, to be read: a copy if it lies in several pieces of memory."""
        found = self.memory.stretch(slot, chunk.start, chunk.stop)
        if found is None:
            found = self._copy(slot, chunk.start, chunk.stop)
        return found.view(dtype_of(chunk.dtype))

    def unpadded(self, slot: str, chunk: Chunk) -> tuple[Array, bool]:
        """As ``of``, and whether it is a copy. Padding is left out if only it would need one."""
        start, stop, layout = chunk.start, chunk.stop, self._layout
        found = self.memory.stretch(slot, start, stop)
        if found is None:
            last = bisect_left(layout.offsets, stop) - 1
            if (begin := layout.offsets[last]) <= start:  # the chunk's only field
                end = begin + layout.fields[last].nbytes
                found = self.memory.stretch(slot, start, min(end, stop))
        values = self._copy(slot, start, stop) if found is None else found
        return values.view(dtype_of(chunk.dtype)), found is None

    def scattered(self, slot: str, chunk: Chunk) -> Scattered | None:
        """Return where a chunk of float32 lies; None if a C loop cannot use it in place."""
        memory, start, stop = self.memory, chunk.start, chunk.stop
        if isinstance(memory, FieldMemory):
            where = memory.float32_places(slot, start, stop)
            return scattered(*where) if where and where[0] else None
        found = memory.stretch(slot, start, stop)
        place = struct.pack("3l", chunk.nbytes // 4, 0, 0)
        return None if found is None else scattered([found], place)

    @contextmanager
    def opened(self, chunk: Chunk, writes: Iterable[str] = ()) -> Iterator[Views]:
        """The chunk's part of every slot and array.

        Args:
            chunk: one of this rank's.
            writes: the slots that may change; those that were gathered are written back at the end.
        """
        views = self._gathered(chunk.start, chunk.stop, chunk.dtype)
        place, dtype = self.in_arrays(chunk.start, chunk.stop), dtype_of(chunk.dtype)
        views.update((k, m[place].view(dtype)) for k, m in self.arrays.items())
        yield views
        self._scatter(views, writes)

    def compute(
        self,
        slot: str,
        chunks: Sequence[Chunk],
        work: Callable[[Slots], Any],
        *,
        writes: bool,
        with_arrays: bool = True,
    ) -> Event:
        """Let the GPU run ``work`` on a batch of a slot and of the method's arrays.

        While rounds change a copy of the slot on the host, only that copy's chunks travel.
        """
        device = self.device
        assert device is not None
        chunks = joined(chunks)
        places = [self.in_arrays(chunk.start, chunk.stop) for chunk in chunks if with_arrays]
        arrays = self._arrays.parts(places) | self._ahead.parts(places) if with_arrays else {}
        copy = [self.memory.stretch(slot, chunk.start, chunk.stop) for chunk in chunks]
        inputs = {slot: None if copy[0] is None else copy, **arrays}
        return device.call(chunks, inputs, work, writes=writes)

    def snapshot(self, slot: str, chunks: Iterable[Chunk], own: Sequence[Chunk] = ()) -> Snapshot:
        """Copy some chunks of a loaded slot to the host, and the method's arrays in ``own``."""
        copies = [(chunk, self._copy(slot, chunk.start, chunk.stop)) for chunk in chunks]
        places = [self.in_arrays(chunk.start, chunk.stop) for chunk in own]
        arrays = [(k, place, m[place].copy()) for place in places for k, m in self.arrays.items()]

        def restore() -> None:
            for chunk, copy in copies:
                self.memory.write(slot, chunk.start, chunk.stop, copy)
            for name, place, copy in arrays:
                self.arrays[name][place] = copy

        def read(out: Bytes) -> None:
            for chunk, copy in copies:
                out[chunk.start : chunk.stop] = copy

        return Snapshot(restore, read)

    def snapshot_in_place(self, slot: str) -> Snapshot:
        """Copy all of a loaded slot; a GPU with room keeps the copy, so that nothing waits."""
        device = self.device
        if device is None or self._spare_bytes() < self._bytes_placed + self._layout.nbytes:
            return self.snapshot(slot, cut_grains(self._layout))
        compute = partial(self.compute, slot, with_arrays=False)
        batches = map(joined, chunk_batches(cut_grains(self._layout)))
        events = [(batch, compute(batch, _copies, writes=False)) for batch in batches]

        def restore() -> None:
            for batch, event in events:
                compute(batch, partial(_put_back, event.wait()), writes=True)

        def read(out: Bytes) -> None:
            for batch, event in events:
                parts = [out[chunk.start : chunk.stop] for chunk in batch]
                device.call(batch, {slot: parts}, partial(_put_back, event.wait()), writes=True)

        return Snapshot(restore, read)

    def compute_whole(self, work: Callable[[Slots], None]) -> None:
        """Let ``work`` change all weights and replicas in place, one flat piece at a time.

        The pieces are batches on a GPU; otherwise they fit the cache.
        """
        self.memory.load([WEIGHTS])
        if isinstance(self.memory, Device):
            for batch in map(joined, chunk_batches(cut_grains(self._layout), WIDE)):
                parts = self._replicas.parts([slice(chunk.start, chunk.stop) for chunk in batch])
                self.memory.call(batch, {WEIGHTS: None, **parts}, work, writes=True)
        else:
            with self.whole([WEIGHTS]) as grains, np.errstate(invalid="ignore"):
                for grain in grains:
                    for block in cache_blocks(grain[WEIGHTS].size):
                        work({name: grain[name][block] for name in (WEIGHTS, *self.replicas)})
        self.memory.save([WEIGHTS])

    @contextmanager
    def whole(self, writes: Iterable[str] = ()) -> Iterator[list[Views]]:
        """Every slot and replica, whole, one part for each grain; ``writes`` as in ``opened``."""
        parts = []
        for start, stop, dtype in self._layout.grains:
            part = self._gathered(start, stop, dtype)
            kind = dtype_of(dtype)
            part.update((k, m[start:stop].view(kind)) for k, m in self.replicas.items())
            parts.append(part)
        yield parts
        for part in parts:
            self._scatter(part, writes)

    def shard_chunks(self) -> Iterator[Chunk]:
        """This rank's shard, in chunks that lie in one grain and fit into a batch."""
        for span in self._shard:
            for start, stop, dtype in self._layout.grains:
                a, b = max(start, span.start), min(stop, span.stop)
                if a < b:
                    yield from cut(a, b, dtype)

    def in_arrays(self, start: int, stop: int) -> slice:
        """Where ``arrays`` have these addresses, which lie in one range of this rank's shard."""
        i = bisect_right(self._starts, start) - 1
        first = self._places[i] + start - self._starts[i]
        return slice(first, first + stop - start)

    # Calls of the method outside an exchange ---------------------------------------------------

    def begin(self, method: Method, state: State, number: int, *, alone: bool) -> None:
        """Give the method's own arrays their first values, before this round."""
        for array in (*self.arrays.values(), *self.replicas.values()):
            array[...] = 0
        if "begin" in method.hooks and not alone:
            self.memory.load((*method.writes, *method.reads))
            for chunk in self.shard_chunks():
                with self.opened(chunk) as slots:
                    method.begin(state, number, slots)

    def checksum(self) -> float:
        """Of all weights, which are loaded; never 0."""
        found = 0
        for chunk in cut_grains(self._layout):
            weights = self.of(WEIGHTS, chunk)
            found = zlib.crc32(weights.view(np.uint8).data, found)
        return 1.0 + found

    def call(self, hook: str, method: Method, state: State, number: int) -> None:
        """Call one hook of the method with whole slots."""
        self.memory.load((*method.writes, *method.reads))
        if not (method.weighs_by_mass and isinstance(self.memory, Device)):
            with self.whole(method.writes) as parts:
                getattr(method, hook)(state, number, parts)
        elif (mass := method.mass(state, number)) != 1.0:
            for batch in chunk_batches(cut_grains(self._layout), WIDE):
                self.memory.scale(WEIGHTS, batch, mass if hook == "before_step" else 1.0 / mass)
        self.memory.save(method.writes)

    def prune(self) -> None:
        """Clear the method's arrays where a weight is zero, or they would bring it back."""
        layout = self._layout
        for i, start, stop in (p for s in self._shard for p in layout.pieces(s.start, s.stop)):
            weights = self.of(WEIGHTS, Chunk(-1, -1, start, stop, layout.fields[i].dtype))
            for array in self.arrays.values() if (zero := weights == 0).any() else ():
                array[self.in_arrays(start, stop)].view(weights.dtype)[zero] = 0

    def overwritten(
        self, old: Sequence[tuple[Chunk, Array]], method: Method, state: State, number: int
    ) -> None:
        """Show the method a broadcast as an average's last stage; ``old`` has the old weights."""
        note = np.asarray(method.note(state, number, Context()), np.float64)
        stage = Stage((), (), "parts", "copy")
        for chunk, sent in old:
            with self.opened(chunk) as slots:
                new, slots[WEIGHTS] = slots[WEIGHTS], sent
                received = (0,), (1.0,), sent, [new], {0: note}, note
                method.apply(state, Arrival(stage, WEIGHTS, 0, *received, number), slots)

    def _gathered(self, start: int, stop: int, dtype: str) -> Views:
        kind, views = dtype_of(dtype), Views(start, stop)
        for slot in self.memory.slots:
            if (found := self.memory.stretch(slot, start, stop)) is None:
                found = self._copy(slot, start, stop)
                views.gathered.append(slot)
            views[slot] = found.view(kind)
        if self.rates is not None:
            views[RATE] = self._rates(start, stop, kind)
        return views

    def _copy(self, slot: str, start: int, stop: int) -> Bytes:
        found = np.empty(stop - start, np.uint8)
        self.memory.read(slot, start, stop, found)
        return found

    def _scatter(self, views: Views, writes: Iterable[str]) -> None:
        for slot in views.gathered:
            if slot in writes:
                self.memory.write(slot, views.start, views.stop, views[slot].view(np.uint8))

    def _rates(self, start: int, stop: int, dtype: np.dtype[Any]) -> Array:
        """The learning rate of every element of a span; no memory where they are all equal."""
        assert self.rates is not None
        wide = accumulator(dtype)
        if isinstance(self.rates, float):
            # Like numpy.broadcast_to, which takes ten times as long.
            one = np.array(self.rates, wide)
            one.flags.writeable = False
            return np.ndarray((stop - start) // dtype.itemsize, wide, one, strides=(0,))
        offsets = self._layout.offsets
        first, last = bisect_right(offsets, start) - 1, bisect_left(offsets, stop)
        edges = np.clip([*offsets[first:last], stop], start, stop)
        return np.repeat(np.asarray(self.rates[first:last], wide), np.diff(edges) // dtype.itemsize)


def _copies(slots: Slots) -> dict[str, Array]:
    return {name: values * 1 for name, values in slots.items()}  # Tensors have no ``copy``.


def _put_back(copies: Slots, slots: Slots) -> None:
    for name, values in copies.items():
        slots[name][...] = values

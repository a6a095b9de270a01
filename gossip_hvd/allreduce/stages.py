"""The interface of the all-reduce's arithmetic, and the two kinds of it that use the C loops.

A *batch* is what one call handles: a part on a CPU, and a bucket of parts if the model is on a GPU.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import numpy as np

from gossip_hvd.allreduce import host
from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.allreduce.parts import Sum
from gossip_hvd.allreduce.running_rms import RunningRms
from gossip_hvd.buffer.device import Device, Event
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes, Memory, PlainMemory
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.compression.codec import Side
from gossip_hvd.methods.plan import GRADIENTS


class EarlyGradients(Protocol):
    """The gradients that backward has finished while it goes on; any thread may call it."""

    def gradients(self, chunks: Sequence[Chunk]) -> Memory:
        """On a CPU: return a memory that has these chunks in place, also after backward."""

    def packed(self, chunks: Sequence[Chunk]) -> Any:
        """On a GPU: return a flat copy of these chunks."""

    def tensors(self, fields: Sequence[int]) -> list[Any]:
        """On a GPU: return the gradients of these fields."""


@dataclass(frozen=True)
class RoundInputs:
    """What the stages must know of one round.

    Attributes:
        memory: the model's; it has all gradients once backward has ended.
        key: from which this node rounds at random.
        learning_key: says which values of the running RMS are updated; equal on all nodes.
        measures: whether a quantized round fills all columns of ``Sum``, and not only the peaks.
    """

    memory: Memory
    key: int
    learning_key: int
    measures: bool = False


class Stages(ABC):
    """Encodes, averages and decodes one model's batches, and keeps the memory of their messages.

    A stage returns the event at which the host may use its result, or None if it may at once.

    Args:
        buckets: of the model.
        masses: see ``host.average``.
        rms: the model's.

    Attributes:
        batches: the indices of the parts in each batch.
    """

    batches: list[list[int]]

    def __init__(self, buckets: Buckets, masses: Sequence[float], rms: RunningRms) -> None:
        self._buckets, self._masses, self._rms = buckets, masses, rms
        self._carried = {*buckets.carried}

    def begin(self, inputs: RoundInputs) -> None:
        """Begin a round; the last one must be complete."""
        self._inputs = inputs

    def end(self) -> None:
        """Let go of the gradients; no stage of the round is under way."""
        del self._inputs

    @abstractmethod
    def encode(self, batch: int, early: EarlyGradients | None) -> Event | None:
        """Write the terms that this rank sends; without ``early``, from the model's memory."""

    @abstractmethod
    def average(self, batch: int) -> Event | None:
        """Write the means that this rank owns; the batch is encoded, and its terms have arrived."""

    def keep_means(self, *, on_gpu: bool) -> None:  # noqa: B027 - only kernels have the choice
        """Between two rounds: say whether the GPU has room for the means of all batches."""

    def upload(self, batch: int) -> None:  # noqa: B027
        """Bring a batch's means to where ``decode`` reads them, if they may stay; all are there."""

    @abstractmethod
    def decode(self, batch: int) -> Event | None:
        """Replace the gradients by their means, and update the running RMS."""

    @abstractmethod
    def sums(self) -> Event:
        """Start to read the table of ``Sum``, as the calls so far have filled it."""

    @abstractmethod
    def term(self, index: int) -> Bytes:
        """Return this node's message of a part, as ``encode`` has written it."""

    @abstractmethod
    def rooms_for_terms(self, index: int) -> list[Bytes]:
        """Return the memory for the messages of the other nodes, of a part that this rank owns."""

    @abstractmethod
    def mean(self, index: int, *, may_write: bool = False) -> Bytes:
        """Return the memory of a part's mean; if the gradients ``may_write``, perhaps theirs."""


class CpuStages(Stages):
    """For gradients on the host. An exact term is sent from where it lies, if that is one piece."""

    def __init__(self, buckets: Buckets, masses: Sequence[float], rms: RunningRms) -> None:
        super().__init__(buckets, masses, rms)
        self.batches = [[index] for index in buckets.decoded]
        self._rooms: dict[tuple[int, int], Bytes] = {}  # by part and node, for all rounds

    @property
    def nbytes(self) -> int:
        """Bytes of the messages' memory."""
        return sum(room.nbytes for room in self._rooms.values())

    def begin(self, inputs: RoundInputs) -> None:
        """See ``Stages``."""
        super().begin(inputs)
        self._sums = np.zeros((len(self._buckets.layout.fields), len(Sum)))
        self._gradients: dict[int, Memory] = {}
        self._in_place: dict[int, Bytes] = {}  # the terms that lie in the gradients
        self._means: dict[int, Bytes] = {}

    def end(self) -> None:
        """See ``Stages``."""
        super().end()
        self._gradients, self._in_place, self._means = {}, {}, {}

    def encode(self, batch: int, early: EarlyGradients | None) -> Event | None:
        """See ``Stages``."""
        chunks = self._buckets.chunks(self.batches[batch])
        self._encode(chunks[0].index, early.gradients(chunks) if early else self._inputs.memory)
        return None

    def _encode(self, index: int, gradients: Memory) -> None:
        part, self._gradients[index] = self._buckets.terms[index], gradients
        if self._buckets.is_quantized:
            host.find_peaks(part, gradients, self._sums)
        if index in self._buckets.owned:
            return
        chunk, side = part.chunk, self._side(index, self._inputs.key)
        lying = gradients.stretch(GRADIENTS, chunk.start, chunk.stop)
        if lying is not None and host.is_exact(part):
            self._in_place[index] = lying
        else:
            host.encode(part, gradients, side, self.term(index))
        if self._inputs.measures and part.is_quantized:
            host.measure_term(part, gradients, self.term(index), side, self._sums)

    def average(self, batch: int) -> Event | None:
        """See ``Stages``."""
        buckets = self._buckets
        for index in filter(buckets.owned.__contains__, self.batches[batch]):
            term, mean, gradients = buckets.terms[index], buckets.means[index], self._gradients
            given = term, mean, gradients.pop(index), self.rooms_for_terms(index), self._masses
            side = self._side(index, self._inputs.key)
            host.average(*given, side, self.mean(index))
            if self._inputs.measures and mean.is_quantized:
                host.measure_mean(*given, side, self.mean(index), self._sums)
        return None

    def decode(self, batch: int) -> Event | None:
        """See ``Stages``."""
        self._decode(self.batches[batch][0], self._inputs.memory)
        return None

    def _decode(self, index: int, gradients: Memory) -> None:
        part, side = self._buckets.means[index], self._side(index, self._inputs.learning_key)
        host.decode(part, gradients, self.mean(index), side)
        host.learn(part, self.mean(index), side, self._rms.period)

    def sums(self) -> Event:
        """See ``Stages``."""
        return Event(lambda: True, lambda: None, [self._sums])

    def term(self, index: int) -> Bytes:
        """See ``Stages``."""
        lying = self._in_place.get(index)
        return self._room(index)[: self._buckets.terms[index].nbytes] if lying is None else lying

    def rooms_for_terms(self, index: int) -> list[Bytes]:
        """See ``Stages``."""
        nbytes = self._buckets.terms[index].nbytes
        return [self._room(index, node)[:nbytes] for node in self._buckets.others]

    def mean(self, index: int, *, may_write: bool = False) -> Bytes:
        """See ``Stages``. A mean arrives only after this node's term has left the same memory."""
        if (found := self._means.get(index)) is None:
            buckets, part = self._buckets, self._buckets.means[index]
            if may_write and host.is_exact(part):
                found = self._inputs.memory.stretch(GRADIENTS, part.chunk.start, part.chunk.stop)
            if found is None:  # An exact mean overwrites a term, which is in the cache.
                is_spare = index in buckets.owned and host.is_exact(part)
                found = self._room(index, buckets.others[0] if is_spare else -1)[: part.nbytes]
            self._means[index] = found
        return found

    def _room(self, index: int, node: int = -1) -> Bytes:
        if (room := self._rooms.get((index, node))) is None:
            nbytes = max(self._buckets.terms[index].nbytes, self._buckets.means[index].nbytes)
            room = self._rooms[index, node] = np.zeros(nbytes, np.uint8)
        return room

    def _side(self, index: int, key: int) -> Side:
        part = self._buckets.means[index]
        return self._rms.side(part.codec, part.chunk, key)


class CopyingStages(CpuStages):
    """For gradients on a GPU that cannot run the kernels: the C loops work on pinned copies.

    The messages have the kernels' bits, so each rank may decide this alone, in every round.
    """

    def __init__(
        self, buckets: Buckets, masses: Sequence[float], rms: RunningRms, device: Device
    ) -> None:
        super().__init__(buckets, masses, rms)
        self.batches, self._device = buckets.in_buckets(), device
        self._copies: dict[int, _PartCopy] = {}
        for batch in self.batches:  # PyTorch reuses blocks of a bucket's size for other stages.
            chunks = buckets.chunks(filter(self._carried.__contains__, batch))
            memory = device.pinned(sum(chunk.nbytes for chunk in chunks))
            for chunk in chunks:
                self._copies[chunk.index] = _PartCopy(chunk.start, memory[: chunk.nbytes])
                memory = memory[chunk.nbytes :]

    def encode(self, batch: int, early: EarlyGradients | None) -> Event | None:
        """See ``Stages``."""
        indices = [index for index in self.batches[batch] if index in self._carried]
        chunks = self._buckets.chunks(indices)
        outs = [
            host.values_of(self._buckets.terms[index], self._copies[index]) for index in indices
        ]
        if early:
            copied = self._device.fetch_early(partial(early.packed, chunks), outs)
        else:
            copied = self._device.fetch(GRADIENTS, chunks, outs, late=False)
        return copied.then(lambda _: self._encode_copies(indices))

    def _encode_copies(self, indices: Sequence[int]) -> None:
        for index in indices:
            self._encode(index, self._copies[index])

    def decode(self, batch: int) -> Event | None:
        """See ``Stages``; the model's ``save`` waits for the copy."""
        chunks, values = self._buckets.chunks(indices := self.batches[batch]), []
        for index, chunk in zip(indices, chunks, strict=True):
            if host.is_exact(self._buckets.means[index]):
                data = self.mean(index)
            else:
                data = np.zeros(chunk.nbytes, np.uint8)
                self._decode(index, _PartCopy(chunk.start, data))
            values.append(data.view(dtype_of(chunk.dtype)))
        self._device.store(GRADIENTS, chunks, values)
        return None

    def mean(self, index: int, *, may_write: bool = False) -> Bytes:
        """See ``Stages``. An exact one replaces the copy, which may change at any time."""
        part = self._buckets.means[index]
        if index not in self._carried or not host.is_exact(part):
            return super().mean(index)
        return self._copies[index][GRADIENTS]


class _PartCopy(PlainMemory):
    """A copy of the gradients of a part, which begins at that address."""

    def __init__(self, start: int, memory: Bytes) -> None:
        super().__init__({GRADIENTS: memory})
        self._start = start

    def stretch(self, slot: str, start: int, stop: int) -> Bytes:
        """Return the bytes of these addresses."""
        return self[GRADIENTS][start - self._start : stop - self._start]

    def read(self, slot: str, start: int, stop: int, out: Bytes) -> None:
        """Copy from these addresses."""
        out[...] = self.stretch(slot, start, stop)

    def write(self, slot: str, start: int, stop: int, values: Bytes) -> None:
        """Copy to these addresses."""
        self.stretch(slot, start, stop)[...] = values

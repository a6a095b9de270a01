"""The stages of the all-reduce on a GPU: one Triton kernel each, and a copy of its messages.

    encode     kernel ─► copy the terms down
    average    copy the received terms up ─► kernel ─► copy the means down
    decode     copy all means up ─► kernel, which also updates the running RMS

All of it is queued on one side stream, so two buffers serve all buckets. The kernels read and write
the gradients where they lie. Only messages cross PCIe, from and to pinned memory.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate
from typing import Any, Protocol

import numpy as np
import torch

from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.allreduce.launches import Average, Decode, Encode
from gossip_hvd.allreduce.parts import Sum
from gossip_hvd.allreduce.running_rms import RunningRms
from gossip_hvd.allreduce.stages import EarlyGradients, RoundInputs, Stages
from gossip_hvd.buffer.device import Event
from gossip_hvd.buffer.layout import ALIGN
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.normalized import Normalized


class Gpu(Protocol):
    """What the stages need of a model on a GPU."""

    def aside(self, work: Callable[[], Any]) -> Event:
        """Queue work on the side stream."""

    def pinned(self, nbytes: int) -> Bytes:
        """Allocate pinned memory; the array's ``base`` is its tensor."""

    def to_device(self, array: Array) -> torch.Tensor:
        """In queued work: start to copy an array to a new tensor on the GPU."""

    def allocate(self, nbytes: int) -> torch.Tensor:
        """In queued work: return so many zero bytes on the GPU."""

    def gradients_aside(self, fields: Sequence[int]) -> list[torch.Tensor]:
        """Return the loaded gradients, and let the side stream wait for the program's work."""

    def join(self) -> None:
        """Let the program's stream wait for all that is queued on the side stream."""


class _Bucket:
    """The launchers of one bucket, and the pinned memory of its messages.

    ``messages`` has a place for each part: first those that this rank owns, then the others that it
    carries, then those of its siblings. A place holds this node's term, and later the mean.
    """

    def __init__(self, buckets: Buckets, indices: Sequence[int], gpu: Gpu) -> None:
        carried = {*buckets.carried}
        self.owned = [i for i in indices if i in buckets.owned]
        self.foreign = [i for i in indices if i in carried and i not in buckets.owned]
        self.indices = [*self.owned, *self.foreign, *(i for i in indices if i not in carried)]
        sizes = [n + -n % ALIGN for n in (buckets.means[i].nbytes for i in self.indices)]
        *starts, self.nbytes = edges = [*accumulate(sizes, initial=0)]
        self.offsets = dict(zip(self.indices, starts, strict=True))
        self.owned_bytes = edges[len(self.owned)]
        self.carried_bytes = edges[len(self.owned) + len(self.foreign)]
        self.messages = gpu.pinned(self.nbytes)
        self.terms = gpu.pinned(self.owned_bytes * len(buckets.others))
        self.fields_read = buckets.fields(self.owned + self.foreign)
        self.fields_written = buckets.fields(indices)
        self.gradients: list[torch.Tensor] = []  # kept while kernels may use their addresses
        self._pointers = np.zeros(len(buckets.layout.fields), np.int64)
        self._addresses: torch.Tensor | None = None

    def build(self, buckets: Buckets, masses: Sequence[float], rms: RunningRms, gpu: Gpu) -> None:
        """In queued work: copy the launchers' tables to the GPU."""

        def launcher(kind: Any, indices: Sequence[int], *offsets: Any) -> Any:
            parts = [buckets.means[index] for index in indices]
            firsts = [rms.index(part.chunk.start) for part in parts]
            return kind(parts, *offsets, gpu.to_device, first_squares=firsts) if parts else None

        own, foreign = ([self.offsets[i] for i in some] for some in (self.owned, self.foreign))
        masses = masses or [1.0] * len(buckets.cluster.nodes)
        self.encode = launcher(Encode, self.owned + self.foreign, [None] * len(own) + foreign)
        self.average = launcher(Average, self.owned, own, self.owned_bytes, own, masses)
        self.decode = launcher(Decode, self.indices, [*self.offsets.values()])

    def addresses(self, fields: list[int], gradients: list[torch.Tensor], gpu: Gpu) -> torch.Tensor:
        """In queued work: return the table of these gradients, copied again if one has moved."""
        pointers = [gradient.data_ptr() for gradient in gradients]
        if self._addresses is None or self._pointers[fields].tolist() != pointers:
            self._pointers[fields] = pointers
            self._addresses = gpu.to_device(self._pointers)
        return self._addresses


class GpuStages(Stages):
    """For gradients on a GPU; see ``Stages``.

    Raises:
        torch.cuda.OutOfMemoryError: if the GPU has no room for the buffers and the running RMS.
    """

    def __init__(
        self, buckets: Buckets, masses: Sequence[float], rms: RunningRms, gpu: Gpu
    ) -> None:
        super().__init__(buckets, masses, rms)
        self.batches, self._gpu = buckets.in_buckets(), gpu
        self._all = [_Bucket(buckets, batch, gpu) for batch in self.batches]
        self._bucket_of = {index: one for one in self._all for index in one.indices}
        self._squares: weakref.ref[torch.Tensor] | None = None
        self._sums_on_host = gpu.pinned(4 * len(buckets.layout.fields) * len(Sum))
        keeps_rms = isinstance(buckets.codecs[1], Normalized)
        known = rms.squares if keeps_rms and rms.has_history else None
        squares = gpu.aside(partial(self._allocate, keeps_rms, known)).wait()
        if squares is not None:  # The RMS owns them, so they are freed when it is moved or reset.
            self._squares = weakref.ref(squares)
            rms.move_to_device(partial(_download, gpu.aside, squares))

    def _allocate(self, keeps_rms: bool, known: Array | None) -> torch.Tensor | None:
        buckets, gpu = self._buckets, self._gpu
        self._messages = gpu.allocate(max((one.nbytes for one in self._all), default=0))
        self._terms = gpu.allocate(max((one.terms.nbytes for one in self._all), default=0))
        self._sums = gpu.allocate(self._sums_on_host.nbytes).view(torch.float32).view(-1, len(Sum))
        for one in self._all:
            one.build(buckets, self._masses, self._rms, gpu)
        if not keeps_rms:
            return None
        squares = gpu.allocate(2 * self._rms.size).view(torch.int16)
        if known is not None:
            squares.copy_(torch.from_numpy(known.view(np.int16)))
        return squares

    def begin(self, inputs: RoundInputs) -> None:
        """See ``Stages``."""
        super().begin(inputs)
        self._round_squares = self._squares and self._squares()
        self._gpu.aside(self._sums.zero_)

    def end(self) -> None:
        """See ``Stages``."""
        super().end()
        self._round_squares = None
        for one in self._all:
            one.gradients = []

    def encode(self, batch: int, early: EarlyGradients | None) -> Event:
        """See ``Stages``."""
        one, gpu, inputs = self._all[batch], self._gpu, self._inputs
        one.gradients = (
            early.tensors(one.fields_read) if early else gpu.gradients_aside(one.fields_read)
        )

        def work() -> None:
            addresses = one.addresses(one.fields_read, one.gradients, gpu)
            given = self._messages, self._sums, inputs.key, inputs.measures
            one.encode(addresses, self._round_squares, *given)
            _copy(_tensor(one.messages), self._messages, one.owned_bytes, one.carried_bytes)

        return gpu.aside(work)

    def average(self, batch: int) -> Event:
        """See ``Stages``."""
        one, inputs = self._all[batch], self._inputs

        def work() -> None:
            _copy(self._terms, _tensor(one.terms), 0, one.terms.nbytes)
            addresses = one.addresses(one.fields_read, one.gradients, self._gpu)
            given = self._terms, self._messages, self._sums, inputs.key, inputs.measures
            one.average(addresses, self._round_squares, *given)
            _copy(_tensor(one.messages), self._messages, 0, one.owned_bytes)

        return self._gpu.aside(work)

    def decode(self, batch: int) -> Event:
        """See ``Stages``."""
        one, gpu, learning = (
            self._all[batch],
            self._gpu,
            (self._inputs.learning_key, self._rms.period),
        )
        gradients = gpu.gradients_aside(one.fields_written)

        def work() -> None:
            _copy(self._messages, _tensor(one.messages), 0, one.nbytes)
            addresses = one.addresses(one.fields_written, gradients, gpu)
            one.decode(addresses, self._round_squares, self._messages, *learning)

        decoded = gpu.aside(work)
        gpu.join()  # A fault-tolerant job may drop the round, and restore the gradients.
        return decoded

    def sums(self) -> Event:
        """See ``Stages``."""

        def work() -> Array:
            _tensor(self._sums_on_host).copy_(
                self._sums.view(-1).view(torch.uint8), non_blocking=True
            )
            return self._sums_on_host.view(np.float32).reshape(-1, len(Sum))

        return self._gpu.aside(work)

    def term(self, index: int) -> Bytes:
        """See ``Stages``."""
        return self.mean(index)

    def rooms_for_terms(self, index: int) -> list[Bytes]:
        """See ``Stages``."""
        one, nbytes = self._bucket_of[index], self._buckets.terms[index].nbytes
        starts = range(one.offsets[index], one.terms.nbytes, one.owned_bytes)
        return [one.terms[start : start + nbytes] for start in starts]

    def mean(self, index: int, *, may_write: bool = False) -> Bytes:
        """See ``Stages``."""
        one = self._bucket_of[index]
        return one.messages[one.offsets[index] :][: self._buckets.means[index].nbytes]


def _tensor(pinned: Any) -> torch.Tensor:
    tensor: torch.Tensor = pinned.base
    return tensor


def _copy(target: torch.Tensor, source: torch.Tensor, start: int, stop: int) -> None:
    if start < stop:
        target[start:stop].copy_(source[start:stop], non_blocking=True)


def _download(aside: Callable[[Callable[[], Any]], Event], squares: torch.Tensor) -> Array:
    values = np.empty(len(squares), np.uint16)
    aside(lambda: torch.from_numpy(values.view(np.int16)).copy_(squares)).wait()
    return values

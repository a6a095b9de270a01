"""The stages of the all-reduce on a GPU: one Triton kernel each, and a copy of its messages.

    encode     kernel ─► copy the terms down
    average    copy the received terms up ─► kernel ─► copy the means down
    upload     copy the other means up, as soon as they have arrived
    decode     kernel, which also updates the running RMS

All of it is queued on one side stream. The kernels read and write the gradients where they lie.
Only messages cross PCIe, from and to pinned memory. On a GPU without room for the means of all
buckets, these share one buffer, and each is copied up when it is decoded.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch

from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.allreduce.launches import Average, Decode, Encode
from gossip_hvd.allreduce.parts import Sum
from gossip_hvd.allreduce.running_rms import RunningRms
from gossip_hvd.allreduce.stages import EarlyGradients, RoundInputs, Stages
from gossip_hvd.buffer.device import Event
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

    def follow(self) -> None:
        """Let the side stream wait for all that the program has queued so far."""

    def join(self) -> None:
        """Let the program's stream wait for all that is queued on the side stream."""


class BucketKernels:
    """The three kernels for the parts of one bucket; make it and launch them in queued work.

    The mappings give, by the index of a part, the byte at which a message lies in its buffer.

    Args:
        stages: have the running RMS, the sums, and the inputs of the round.
        sent: this node's terms, for the parts of other nodes.
        received: the first other node's terms, for the parts that this rank owns.
        stride: the bytes from those to the next node's.
        means: of all parts.
    """

    def __init__(
        self,
        stages: GpuStages,
        sent: Mapping[int, int],
        received: Mapping[int, int],
        stride: int,
        means: Mapping[int, int],
    ) -> None:
        buckets, self._shared = stages.buckets, stages.shared

        def launcher(kind: Any, indices: Sequence[int], *offsets: Any) -> Any:
            parts = [buckets.means[index] for index in indices]
            firsts = [self._shared.rms.index(part.chunk.start) for part in parts]
            upload = stages.gpu.to_device
            return kind(parts, *offsets, upload, first_squares=firsts) if parts else None

        owned, carried = [*received], [*received, *sent]
        own = [*received.values()], stride, [means[i] for i in owned]
        self._encode = launcher(Encode, carried, [*map(sent.get, carried)])
        self._average = launcher(Average, owned, *own, stages.masses)
        self._decode = launcher(Decode, [*means], [*means.values()])
        self._gpu = stages.gpu
        self._read, self._written = buckets.fields(carried), buckets.fields(means)
        self._pointers = np.zeros(len(buckets.layout.fields), np.int64)
        self._table: torch.Tensor | None = None

    def take_gradients(self, early: EarlyGradients | None) -> None:
        """Keep what ``encode`` and ``average`` read, until the round ends."""
        found = early.tensors(self._read) if early else self._gpu.gradients_aside(self._read)
        self._shared.gradients[id(self)] = found

    def gradients_to_write(self) -> list[torch.Tensor]:
        """Return what ``decode`` takes."""
        return self._gpu.gradients_aside(self._written)

    def encode(self, sent: torch.Tensor) -> None:
        """Write this node's terms."""
        shared = self._shared
        addresses = self._addresses(self._read, shared.gradients[id(self)])
        self._encode(addresses, shared.squares, sent, shared.sums, *shared.rounding)

    def average(self, received: torch.Tensor, means: torch.Tensor) -> None:
        """Write the means that this rank owns, if there are any."""
        shared = self._shared
        addresses = self._addresses(self._read, shared.gradients[id(self)])
        if self._average:
            self._average(addresses, shared.squares, received, means, shared.sums, *shared.rounding)

    def decode(self, gradients: list[torch.Tensor], means: torch.Tensor) -> None:
        """Write the means to the gradients, and update the running RMS."""
        addresses, shared = self._addresses(self._written, gradients), self._shared
        self._decode(addresses, shared.squares, means, *shared.learning)

    def _addresses(self, fields: list[int], gradients: list[torch.Tensor]) -> torch.Tensor:
        """Return the table of these gradients, copied to the GPU again if one has moved."""
        pointers = [gradient.data_ptr() for gradient in gradients]
        if self._table is None or self._pointers[fields].tolist() != pointers:
            self._pointers[fields] = pointers
            self._table = self._gpu.to_device(self._pointers)
        return self._table


class _Shared:
    """What the kernels of all buckets use; make it in queued work.

    Attributes:
        squares: the running RMS on the GPU; None unless the codec divides by it.
        sums: the table of ``Sum``.
        rounding, learning: the last arguments of the kernels in this round.
        gradients: by the id of a ``BucketKernels``, those that its queued kernels may read.
    """

    def __init__(self, buckets: Buckets, rms: RunningRms, gpu: Gpu) -> None:
        self.rms, self._gpu, self.gradients = rms, gpu, dict[int, list[torch.Tensor]]()
        cells = len(buckets.layout.fields) * len(Sum)
        self.sums = gpu.allocate(4 * cells).view(torch.float32).view(-1, len(Sum))
        keeps_rms = isinstance(buckets.codecs[1], Normalized)
        self.squares = gpu.allocate(2 * rms.size).view(torch.int16) if keeps_rms else None
        self._download = partial(_download, gpu.aside, self.squares)

    def begin(self, inputs: RoundInputs) -> None:
        """Clear the sums, and take the running RMS if it is elsewhere, as after a load."""
        rms, gpu, squares = self.rms, self._gpu, self.squares
        self.rounding = inputs.key, inputs.measures
        self.learning = inputs.learning_key, rms.period
        gpu.aside(self.sums.zero_)
        if squares is not None and rms.on_device is not self._download:
            known = torch.from_numpy(rms.squares.view(np.int16)) if rms.has_history else None
            gpu.aside(squares.zero_ if known is None else partial(squares.copy_, known))
            rms.move_to_device(self._download)


class _Bucket:
    """The pinned memory of one bucket's messages.

    ``messages`` has a place for each part: first those that this rank owns, then the others that it
    carries, then those of its siblings. A place holds this node's term, and later the mean.
    """

    def __init__(self, buckets: Buckets, indices: Sequence[int], gpu: Gpu) -> None:
        carried = {*buckets.carried}
        self.owned = [i for i in indices if i in buckets.owned]
        self.foreign = [i for i in indices if i in carried and i not in buckets.owned]
        self.indices = [*self.owned, *self.foreign, *(i for i in indices if i not in carried)]
        *starts, self.nbytes = edges = buckets.edges(self.indices)
        self.offsets = dict(zip(self.indices, starts, strict=True))
        self.owned_bytes = edges[len(self.owned)]
        self.carried_bytes = edges[len(self.owned) + len(self.foreign)]
        self.messages = gpu.pinned(self.nbytes)
        self.terms = gpu.pinned(self.owned_bytes * len(buckets.others))

    def build(self, stages: GpuStages) -> None:
        """In queued work: copy the launchers' tables to the GPU."""
        sent, own = ({i: self.offsets[i] for i in some} for some in (self.foreign, self.owned))
        self.kernels = BucketKernels(stages, sent, own, self.owned_bytes, self.offsets)


class GpuStages(Stages):
    """For gradients on a GPU; see ``Stages``.

    Raises:
        torch.cuda.OutOfMemoryError: if the GPU has no room for the buffers and the running RMS.
    """

    def __init__(
        self, buckets: Buckets, masses: Sequence[float], rms: RunningRms, gpu: Gpu
    ) -> None:
        super().__init__(buckets, masses, rms)
        self.buckets, self.batches, self.gpu = buckets, buckets.in_buckets(), gpu
        self.masses = masses or [1.0] * len(buckets.cluster.nodes)
        self._all = [_Bucket(buckets, batch, gpu) for batch in self.batches]
        self._bucket_of = {index: one for one in self._all for index in one.indices}
        self._sums_on_host = gpu.pinned(4 * len(buckets.layout.fields) * len(Sum))
        self._kept: list[torch.Tensor] = []  # each bucket's messages, if the GPU has room
        self._has_room = False
        gpu.aside(self._allocate).wait()

    def _allocate(self) -> None:
        self._scratch = self.gpu.allocate(max((one.nbytes for one in self._all), default=0))
        self._terms = self.gpu.allocate(max((one.terms.nbytes for one in self._all), default=0))
        self.shared = _Shared(self.buckets, self._rms, self.gpu)
        for one in self._all:
            one.build(self)

    def keep_means(self, *, on_gpu: bool) -> None:
        """See ``Stages``."""

        def allocate() -> None:
            with suppress(torch.cuda.OutOfMemoryError):  # The free memory may be fragmented.
                self._kept = [self.gpu.allocate(one.nbytes) for one in self._all]

        if on_gpu != self._has_room:
            self._has_room, self._kept = on_gpu, []
            if on_gpu:
                self.gpu.aside(allocate).wait()

    def _on_gpu(self, batch: int) -> torch.Tensor:
        return self._kept[batch] if self._kept else self._scratch

    def begin(self, inputs: RoundInputs) -> None:
        """See ``Stages``."""
        super().begin(inputs)
        self.shared.begin(inputs)

    def end(self) -> None:
        """See ``Stages``."""
        super().end()
        self.shared.gradients.clear()

    def encode(self, batch: int, early: EarlyGradients | None) -> Event:
        """See ``Stages``."""
        one, messages = self._all[batch], self._on_gpu(batch)
        one.kernels.take_gradients(early)

        def work() -> None:
            one.kernels.encode(messages)
            _copy(_tensor(one.messages), messages, one.owned_bytes, one.carried_bytes)

        return self.gpu.aside(work)

    def average(self, batch: int) -> Event:
        """See ``Stages``."""
        one, messages = self._all[batch], self._on_gpu(batch)

        def work() -> None:
            _copy(self._terms, _tensor(one.terms), 0, one.terms.nbytes)
            one.kernels.average(self._terms, messages)
            _copy(_tensor(one.messages), messages, 0, one.owned_bytes)

        return self.gpu.aside(work)

    def upload(self, batch: int) -> None:
        """See ``Stages``. This rank's own means are still there."""
        if self._kept:
            one, messages = self._all[batch], self._kept[batch]
            self.gpu.aside(
                partial(_copy, messages, _tensor(one.messages), one.owned_bytes, one.nbytes)
            )

    def decode(self, batch: int) -> Event:
        """See ``Stages``."""
        one, messages = self._all[batch], self._on_gpu(batch)
        gradients = one.kernels.gradients_to_write()

        def work() -> None:
            if messages is self._scratch:
                _copy(messages, _tensor(one.messages), 0, one.nbytes)
            one.kernels.decode(gradients, messages)

        decoded = self.gpu.aside(work)
        self.gpu.join()  # A fault-tolerant job may drop the round, and restore the gradients.
        return decoded

    def sums(self) -> Event:
        """See ``Stages``."""

        def work() -> Array:
            on_gpu = self.shared.sums.view(-1).view(torch.uint8)
            _tensor(self._sums_on_host).copy_(on_gpu, non_blocking=True)
            return self._sums_on_host.view(np.float32).reshape(-1, len(Sum))

        return self.gpu.aside(work)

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


def _download(aside: Callable[[Callable[[], Any]], Event], squares: Any) -> Array:
    values = np.empty(len(squares), np.uint16)
    aside(lambda: torch.from_numpy(values.view(np.int16)).copy_(squares)).wait()
    return values

"""Holds what Keras on PyTorch sends during backward, on the host or on the model's GPU."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from itertools import pairwise

import numpy as np
import torch

from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.variables.overlap import BucketSource
from gossip_hvd.buffer import device as limits
from gossip_hvd.buffer.device import Event, Stopwatch
from gossip_hvd.buffer.layout import Chunk, Layout, bucket_starts
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.keras_backend.kept_numbers import KeptNumbers

Tensors = Mapping[int, torch.Tensor]
"""Gradients or predicted weights, by position in the layout."""

FEWEST_GROUPS = 4
"""A group of buckets that a GPU predicts at once has about this part of the model at most."""


class HostBuckets(BucketSource):
    """The source of a model whose rounds run on the host; it copies the buckets to flat bytes."""

    def __init__(self, model: Model) -> None:
        flat = np.zeros(model.engine.layout.nbytes, np.uint8)
        super().__init__(model, dict.fromkeys(model.traits.slots, flat))
        self.groups, self.without_waits = self.buckets, nullcontext()

    def send_tensors(self, tensors: Tensors) -> None:
        """Let the round send these tensors."""
        flat, layout = torch.from_numpy(self.flat), self.layout
        for i, tensor in tensors.items():
            place = flat[layout.offsets[i] :][: layout.fields[i].nbytes]
            place.view(tensor.dtype).view(tensor.shape).copy_(tensor)
        self.send([*tensors])

    def send_prediction(
        self, fields: Sequence[int], norms: torch.Tensor, predict: Callable[[], Tensors]
    ) -> None:
        """Send a group's prediction, except for a bucket whose gradients have an unusual norm."""
        if not _refused_fields(self, fields, norms):
            self.send_tensors(predict())

    def read_flag(self, flag: torch.Tensor) -> bool:
        """Return the value of a tensor with one boolean."""
        return bool(flag)

    def wait(self) -> None:
        """Return at once: all buckets have been judged."""


class DeviceBuckets(BucketSource):
    """The ``DeviceSource`` of a model on a GPU, where the buckets stay until backward has ended.

    No hook waits for the GPU. So a bucket is predicted before its norm is known, and the round
    refuses it if that turns out unusual.

    Attributes:
        groups: the fields that are averaged and predicted at once: one or several buckets.
        without_waits: the context in which a hook calls Keras.
    """

    def __init__(self, model: Model, device: DeviceMemory) -> None:
        super().__init__(model, {})
        self._device, self.without_waits = device, KeptNumbers()
        is_predicted = self.slot != GRADIENTS
        self.groups = _joined(self.buckets, self.layout) if is_predicted else self.buckets
        self._tensors: dict[int, torch.Tensor] = {}
        self._events: list[Event] = []
        self._event_of: dict[int, Event] = {}
        self._refused: set[int] = set()

    def begin(self) -> None:
        """See ``BucketSource``."""
        self.wait()
        super().begin()
        self._release()

    def send_tensors(self, tensors: Tensors) -> None:
        """See ``HostBuckets``."""
        tensors = {i: tensor.contiguous() for i, tensor in tensors.items()}
        self._send_after(self._device.streams.here(lambda: None), tensors)

    def send_prediction(
        self, fields: Sequence[int], norms: torch.Tensor, predict: Callable[[], Tensors]
    ) -> None:
        """See ``HostBuckets``."""
        tensors = {i: one.contiguous() for i, one in predict().items()} if self.is_trusted else {}

        def judge(on_host: torch.Tensor) -> None:
            self._refused.update(_refused_fields(self, fields, on_host))

        copied = self._device.streams.here(lambda: norms.to("cpu", non_blocking=True))
        self._send_after(copied.then(judge), tensors)

    def _send_after(self, event: Event, tensors: Tensors) -> None:
        self._tensors.update(tensors)
        self._events.append(event)
        self._event_of.update(dict.fromkeys(tensors, event))
        self.send([*tensors])

    def end(self, blocked_by: str) -> None:
        """See ``BucketSource``."""
        super().end(blocked_by)
        self._release()

    def _release(self) -> None:
        """Free the buckets; the program must not get their memory while they are being read."""
        self._device.streams.join()
        self._tensors, self._events, self._event_of, self._refused = {}, [], {}, set()

    def is_averaged(self, field: int) -> bool:
        """Return whether the GPU has computed this field's bucket."""
        return (event := self._event_of.get(field)) is not None and event.done()

    def accepts(self, field: int) -> bool:
        """Return whether the norm of this field's bucket is usual."""
        return field not in self._refused

    def read_flag(self, flag: torch.Tensor) -> bool:
        """See ``HostBuckets``; this wait covers all that has been queued before."""
        return bool(self._device.start_copy(flag)())

    def wait(self) -> None:
        """Block until the GPU has computed all buckets, and they have been judged."""
        for event in reversed(self._events):  # One wait is enough.
            event.wait()

    def stopwatch(self) -> Stopwatch:
        """See ``DeviceSource``."""
        return self._device.stopwatch(self._device.streams.here(lambda: None))

    def tensors(self, fields: Sequence[int]) -> list[torch.Tensor]:
        """See ``EarlyGradients``."""
        return [self._tensors[i] for i in fields]

    def packed(self, chunks: Sequence[Chunk]) -> torch.Tensor:
        """See ``DeviceSource``. If the GPU has no room for the batch, the host collects it."""
        values = self._device.scattered(chunks, self._tensors.__getitem__)
        return self._device.unless_full(values.pack, values.pack_on_host)

    def read(self, chunk: Chunk, out: Bytes) -> None:
        """Copy a chunk to the host, and wait."""
        self._device.fetch_early(lambda: self.packed([chunk]).view(torch.uint8), [out]).wait()


def _refused_fields(source: BucketSource, fields: Sequence[int], norms: torch.Tensor) -> list[int]:
    """Count each bucket of these fields; return those whose prediction may not be sent."""
    squares, refused = {i: x * x for i, x in zip(fields, norms.tolist(), strict=True)}, []
    for bucket in source.buckets:
        present = [i for i in bucket if i in squares]
        if present and not source.may_predict(sum(squares[i] for i in present)):
            refused += present
    return refused


def _joined(buckets: Sequence[range], layout: Layout) -> list[range]:
    """Join buckets, since each prediction launches all operations of the optimizer.

    The small buckets of the first layers stay apart: nothing hides their transfer.
    """
    edges = (*layout.offsets, layout.nbytes)
    nbytes = min(layout.nbytes // FEWEST_GROUPS, 4 * limits.WIDE * limits.BATCH)
    sizes = [edges[one.stop] - edges[one.start] for one in buckets]
    kinds = [
        one if edges[one.stop] < nbytes // FEWEST_GROUPS else layout.fields[one.start].dtype
        for one in buckets
    ]
    starts = [buckets[i].start for i in bucket_starts(zip(sizes, kinds, strict=True), nbytes)]
    return [range(*pair) for pair in pairwise([*starts, len(layout.fields)])]

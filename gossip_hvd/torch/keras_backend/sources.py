"""Holds what Keras on PyTorch sends during backward, on the host or on the model's GPU."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np
import torch

from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.variables.overlap import BucketSource
from gossip_hvd.buffer.device import Event, Stopwatch
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.torch.core.device.device_memory import DeviceMemory

Tensors = Mapping[int, torch.Tensor]
"""Gradients or predicted weights, by position in the layout."""


class HostBuckets(BucketSource):
    """The source of a model whose rounds run on the host; it copies the buckets to flat bytes."""

    def __init__(self, model: Model) -> None:
        flat = np.zeros(model.engine.layout.nbytes, np.uint8)
        super().__init__(model, dict.fromkeys(model.traits.slots, flat))

    def send_tensors(self, tensors: Tensors) -> None:
        """Let the round send these tensors."""
        flat, layout = torch.from_numpy(self.flat), self.layout
        for i, tensor in tensors.items():
            place = flat[layout.offsets[i] :][: layout.fields[i].nbytes]
            place.view(tensor.dtype).view(tensor.shape).copy_(tensor)
        self.send([*tensors])

    def send_prediction(self, norm: torch.Tensor, predict: Callable[[], Tensors]) -> None:
        """Send a bucket's prediction, unless the norm of its gradients is unusual."""
        if self.may_predict(_square(norm)):
            self.send_tensors(predict())

    def wait(self) -> None:
        """Return at once: all buckets have been judged."""


class DeviceBuckets(BucketSource):
    """The ``DeviceSource`` of a model on a GPU, where the buckets stay until backward has ended.

    No hook waits for the GPU. So a bucket is predicted before its norm is known, and the round
    refuses it if that turns out unusual.
    """

    def __init__(self, model: Model, device: DeviceMemory) -> None:
        super().__init__(model, {})
        self._device = device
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

    def send_prediction(self, norm: torch.Tensor, predict: Callable[[], Tensors]) -> None:
        """See ``HostBuckets``."""
        tensors = {i: one.contiguous() for i, one in predict().items()} if self.is_trusted else {}
        fields = [*tensors]

        def judge(on_host: torch.Tensor) -> None:
            if not self.may_predict(_square(on_host)):
                self._refused.update(fields)

        copied = self._device.streams.here(lambda: norm.to("cpu", non_blocking=True))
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


def _square(norm: torch.Tensor) -> float:
    return (value := float(norm)) * value

"""Whether the host library can average a model's gradients, and how long a step waits for it."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from typing import Any

import torch

from gossip_hvd.adapter.host_reduction import Devices
from gossip_hvd.adapter.model import Model
from gossip_hvd.buffer.device import Stopwatch
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.operations.backend import horovod

KEPT = 32
"""Steps that the host may be ahead of its GPU, whose waits are still measured."""


def connect_host(
    model: Model, parameters: Sequence[torch.Tensor], op: Any, *, compresses: bool
) -> None:
    """Tell a new model whether the host library can serve it; all ranks must call.

    Args:
        model: it has no engine yet.
        parameters: of its optimizer.
        op: Horovod's; Adasum over all ranks would be another algorithm than over a node.
        compresses: whether the script has asked for a compression.
    """
    span = model.session.host_spans.get("torch")
    is_wanted = span is not None and model.options.is_auto_method and not model.sharded
    is_wanted = is_wanted and op in (horovod.Average, horovod.Sum)
    serves = is_wanted and devices_of(parameters).fit_all_ranks(model.session)
    has_wide_gradients = any(map(is_wider_than_fp16, parameters))
    model.host.connect(span, serves=serves, offers_fp16=has_wide_gradients and not compresses)


def is_wider_than_fp16(tensor: torch.Tensor) -> bool:
    """Return whether its numbers have 32 bits or more."""
    return tensor.dtype in (torch.float32, torch.float64, torch.complex64, torch.complex128)


def devices_of(parameters: Sequence[torch.Tensor]) -> Devices:
    """Return where these parameters are."""
    devices = [parameter.device for parameter in parameters]
    names = filter(None, map(cuda.name_of, dict.fromkeys(devices))) if horovod.nccl_built() else ()
    return Devices.of([(device.type, device.index) for device in devices], [*names])


class HostWait:
    """Measures the time from the end of backward until the averaged gradients are there.

    On a GPU it goes by events on the program's stream, and never waits for them.
    """

    def __init__(self) -> None:
        self._streams: cuda.Streams | None = None
        self._running: Stopwatch | None = None
        self._stopped: deque[Stopwatch] = deque(maxlen=KEPT)
        self._began = 0.0
        self._on_device: float | None = None

    def start(self, device: torch.device) -> None:
        """Backward has ended on this device, or has been queued on it."""
        self._began = time.monotonic()
        if self._streams is None or self._streams.device != device:
            self._streams = cuda.streams_of(device)
        if (streams := self._streams) is not None:
            self._running = Stopwatch(streams.here(lambda: None), streams.here)

    def stop(self) -> float | None:
        """Return the seconds; on a GPU those of the last step that it has completed, if any."""
        stopwatch, self._running = self._running, None
        if stopwatch is None:
            return time.monotonic() - self._began
        stopwatch.stop()
        self._stopped.append(stopwatch)
        while self._stopped and (seconds := self._stopped[0].seconds()) is not None:
            self._on_device = seconds
            self._stopped.popleft()
        return self._on_device

"""Whether the host library can average a model's gradients, and how long a step waits for it."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import torch

from gossip_hvd.adapter.host_reduction import Devices, starting_nccl
from gossip_hvd.adapter.model import Model
from gossip_hvd.buffer.device import DeviceStep, Event
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.operations.backend import horovod, watched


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
    ranks = model.session.host_ranks.get("torch")
    if ranks is None or model.sharded or not model.options.is_auto_method:
        return
    devices = devices_of(parameters)
    if op in (horovod.Average, horovod.Sum) and devices.fit_all_ranks(model.session):
        if devices.gpus:
            _start_nccl(model, ranks.process_set, next(p.device for p in parameters if p.is_cuda))
        has_wide_gradients = any(map(is_wider_than_fp16, parameters))
        model.host.connect(ranks, offers_fp16=has_wide_gradients and not compresses)


def _start_nccl(model: Model, all_ranks: Any, device: torch.device) -> None:
    """Let NCCL connect all ranks now, and not when the first backward pass has filled the GPU."""
    torch.cuda.empty_cache()  # NCCL allocates outside PyTorch's cache.
    with starting_nccl(model.session) as facts:
        how = {"name": f"{model.key}.start", "op": horovod.Sum, "process_set": all_ranks}
        watched(horovod.allreduce_async_(torch.zeros(1, device=device), **how), lambda: facts)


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

    On a GPU it only records events on the program's stream. To wait for them in each step would
    keep the host from running ahead, and so make the host library look slower than it is.
    """

    def __init__(self) -> None:
        self._streams: cuda.Streams | None = None
        self._began = 0.0
        self._computed: Event | None = None
        self._averaged: Event | None = None

    def start(self, device: torch.device) -> None:
        """Backward has ended on this device, or has been queued on it."""
        self._began = time.monotonic()
        if self._streams is None or self._streams.device != device:
            self._streams, self._averaged = cuda.streams_of(device), None
        self._computed = self._streams.here(lambda: None) if self._streams else None

    def stop(self) -> float | DeviceStep:
        """Return the seconds; on a GPU, what tells them later."""
        if self._streams is None or self._computed is None:
            return time.monotonic() - self._began
        before, self._averaged = self._averaged, self._streams.here(lambda: None)
        return DeviceStep(before, self._computed, self._averaged)

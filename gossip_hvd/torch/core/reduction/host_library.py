"""Whether the host library can average a model's gradients, and how long a step waits for it."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from itertools import product
from typing import Any

import torch

from gossip_hvd.adapter.host_reduction import Devices, probe_sizes, starting_nccl
from gossip_hvd.adapter.model import Model
from gossip_hvd.buffer.device import DeviceStep, Event
from gossip_hvd.failures.waits import Facts, waiting
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.operations.backend import horovod, watched
from gossip_hvd.torch.core.operations.dtensors import is_dtensor
from gossip_hvd.torch.core.operations.pieces import size_of
from gossip_hvd.torch.core.reduction.scatter import agree_on_slices, begin_scatter


def connect_host(
    model: Model, parameters: Sequence[torch.Tensor], op: Any, *, compresses: bool
) -> None:
    """Tell a new model whether the host library can serve it, and start NCCL; all ranks call.

    Args:
        model: it has no engine yet.
        parameters: of its optimizer.
        op: Horovod's; Adasum over all ranks would be another algorithm than over a node.
        compresses: whether the script has asked for a compression.
    """
    current = model.session
    ranks = current.host_ranks.get("torch")
    is_wanted = model.options.is_auto_method and op in (horovod.Average, horovod.Sum)
    if ranks and is_wanted and not model.sharded and devices_of(parameters).fit_all_ranks(current):
        offers_fp16 = any(map(is_wider_than_fp16, parameters)) and not compresses
        added = sum(map(size_of, filter(is_widened, parameters)))
        widening = 1 + added / max(1, sum(map(size_of, parameters)))
        model.host.connect(ranks, offers_fp16=offers_fp16, widening=widening)
        # Horovod's all-to-all waits for the program's stream, so it could not overlap backward.
        is_offered = hasattr(ranks.process_set, "all_to_all") and devices_of(parameters).gpus
        if is_offered and max(current.cluster.node_sizes) == 1:
            model.host.collectives = ranks.process_set
    agree_on_slices(model, has_nccl=has_nccl_for(parameters))
    everyone = horovod.global_process_set if model.delegated else model.host.all_ranks
    node = None if model.delegated else current.process_sets["torch"]
    for process_set, tensors in (
        (everyone, parameters),
        (node, [p for p in parameters if not is_dtensor(p)]),
        (current.shard_set, [*filter(is_dtensor, parameters)]),
    ):
        if process_set is not None and devices_of(tensors).gpus:
            with starting_nccl(current, world=process_set is everyone) as facts:
                start_nccl(tensors, process_set, f"{model.key}.start", facts)
                if process_set is model.host.collectives:
                    _start_all_to_all(parameters, process_set, facts)
                if process_set is node and model.factory.sliced:
                    _start_scatter(parameters, process_set, f"{model.key}.start", facts)


def start_nccl(tensors: Sequence[torch.Tensor], process_set: Any, name: str, facts: Facts) -> None:
    """Let NCCL connect a set of ranks now, and not when a backward pass has filled their GPUs.

    Args:
        tensors: whose gradients the set will average; each of their GPUs gets a communicator.
        process_set: the host library's; all its ranks must call.
        name: of the operations.
        facts: what the watchdog says if they take long.
    """
    torch.cuda.empty_cache()  # NCCL allocates outside PyTorch's cache.
    sizes = probe_sizes(sum(map(size_of, tensors)))
    probes = [(size, partial(horovod.allreduce_async_, op=horovod.Sum)) for size in sizes]
    probes.append((1, partial(horovod.broadcast_async_, root_rank=process_set.ranks[0])))
    gpus = filter(cuda.name_of, dict.fromkeys(one.device for one in tensors))
    for i, (device, (size, begin)) in enumerate(product(gpus, probes)):
        zeros = torch.zeros(size, dtype=torch.float32, device=device)
        with waiting(facts):  # ``torch.distributed`` connects before it returns a handle.
            handle = begin(zeros, name=f"{name}.{i}", process_set=process_set)
        watched(handle, lambda: facts)


def _start_all_to_all(tensors: Sequence[torch.Tensor], process_set: Any, facts: Facts) -> None:
    """Let NCCL connect every pair of ranks, as ``start_nccl`` does its rings."""
    ranks, device = process_set.size(), tensors[0].device
    for length in probe_sizes(sum(map(size_of, tensors))):
        block = length // ranks + 1
        sent, received = torch.zeros(2, ranks * block, dtype=torch.uint8, device=device)
        with waiting(facts):
            process_set.all_to_all(received, sent, [block] * ranks).wait()
            work = process_set.all_gather(received, sent[:block])
        watched((work, lambda: None), lambda: facts)


def _start_scatter(tensors: Sequence[torch.Tensor], ranks: Any, name: str, facts: Facts) -> None:
    """Let NCCL allocate what the reduce-scatter of a large tensor needs."""
    each = probe_sizes(sum(map(size_of, tensors)))[-1] // ranks.size() + 1
    zeros = torch.zeros(ranks.size() * each, dtype=torch.float32, device=tensors[0].device)
    with waiting(facts):
        handle = begin_scatter([zeros], name, horovod.Sum, ranks)
    watched(handle, lambda: facts)


def is_widened(tensor: torch.Tensor) -> bool:
    """Return whether it is in bfloat16, and the host library can only sum it as float32."""
    if tensor.dtype != torch.bfloat16:
        return False
    return not (hasattr(horovod, "sums_bfloat16") and horovod.sums_bfloat16(tensor))


def is_wider_than_fp16(tensor: torch.Tensor) -> bool:
    """Return whether its numbers travel in 32 bits or more, unless they are compressed."""
    wide = (torch.float32, torch.float64, torch.complex64, torch.complex128)
    return tensor.dtype in wide or is_widened(tensor)


def devices_of(parameters: Sequence[torch.Tensor]) -> Devices:
    """Return where these parameters are."""
    devices = [parameter.device for parameter in parameters]
    names = filter(None, map(cuda.name_of, dict.fromkeys(devices))) if horovod.nccl_built() else ()
    return Devices.of([(device.type, device.index) for device in devices], [*names])


def has_nccl_for(parameters: Sequence[torch.Tensor]) -> bool:
    """Return whether NCCL reduces the gradients of all these parameters."""
    devices = devices_of(parameters)
    return len(devices.gpus) == len(devices.kinds)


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

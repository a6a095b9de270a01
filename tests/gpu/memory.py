"""Prints the memory and the PCIe traffic that the sparse recipe adds to real models; simulated.

    PYTHONPATH=tests python -m gpu.memory

The engine trains two nodes whose tensors are on PyTorch's ``meta`` device. Those have shapes and no
values, so billions of weights take no memory, while every allocation and copy is counted. On the
first node the plain program leaves 1 GB of the GPU free; the second has plenty of room.
"""

from __future__ import annotations

import mmap
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from gossip_hvd.buffer.layout import Layout
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.weights import method_arrays, values
from gossip_hvd.methods import Sparse
from gossip_hvd.quantities import amount
from gossip_hvd.simulate import Simulation
from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.core.device.footprint import scratch_bytes
from gossip_hvd.torch.core.device.tensor_memory import field_of
from gpu.allocator import GpuMemory
from gpu.stand_in import LazyStreams

GB = 10**9
META = torch.device("meta")
METHOD = Sparse().fitted("AdamW").with_momentum(0.9)
LORA_RANK = 16
PATIENCE = 20_000  # Turns of the simulation; a fused message takes many.
NO_RESERVE = getattr(mmap, "MAP_NORESERVE", 0x4000)

aten = torch.ops.aten


@dataclass(frozen=True)
class Qwen:
    """The configuration of a model of the family Qwen2.5, whose weights are bfloat16."""

    vocabulary: int
    width: int
    inner: int
    keys: int
    tied: bool
    layers: int = 28

    def matrices(self) -> list[tuple[int, int]]:
        """Return the shapes of one layer's linear maps."""
        width, inner, keys = self.width, self.inner, self.keys
        attention = [(width, width), (keys, width), (keys, width), (width, width)]
        return [*attention, (inner, width), (inner, width), (width, inner)]

    def base(self) -> list[torch.Tensor]:
        vectors = [(self.width,), (self.keys,), (self.keys,), (self.width,), (self.width,)]
        table = [(self.vocabulary, self.width)]
        shapes = table + (self.matrices() + vectors) * self.layers + [(self.width,)]
        if not self.tied:
            shapes += table
        return [torch.empty(shape, dtype=torch.bfloat16, device=META) for shape in shapes]

    def adapters(self) -> list[torch.Tensor]:
        """Return LoRA's matrices for all linear maps; PEFT keeps them in float32."""
        pairs = [((LORA_RANK, ins), (outs, LORA_RANK)) for outs, ins in self.matrices()]
        return [torch.empty(shape, device=META) for pair in pairs * self.layers for shape in pair]


MODELS = {
    "1.5 B": Qwen(151_936, 1536, 8960, 256, tied=True),
    "7 B": Qwen(152_064, 3584, 18_944, 512, tied=False),
}


class MetaGpus(TorchDispatchMode):
    """Books the meta device's tensors and copies to the ``current`` GPU. The host reads zeros."""

    current = GpuMemory()

    def __torch_dispatch__(self, operation, _, args=(), kwargs=None):
        kwargs = kwargs or {}
        if operation is aten.copy_.default and args[0].is_meta != args[1].is_meta:
            self._count_copy(args[1])
            return args[0]
        target = kwargs.get("device") if operation is aten._to_copy.default else None
        if target is not None and target != args[0].device:
            self._count_copy(args[0])
            result = torch.zeros_like(args[0], device=target, dtype=kwargs.get("dtype"))
        else:
            result = operation(*args, **kwargs)
        if not operation.is_view and not operation._schema.is_mutable:
            for tensor in result if isinstance(result, tuple | list) else [result]:
                if isinstance(tensor, torch.Tensor) and tensor.is_meta:
                    self.current.add(tensor)
        return result

    def _count_copy(self, source: torch.Tensor) -> None:
        if source.is_meta:
            self.current.down += source.nbytes
        else:
            self.current.up += source.nbytes


def using(memory: GpuMemory):
    return mock.patch.object(MetaGpus, "current", memory)


class MetaStreams(LazyStreams):
    """Books its work to its own GPU, whichever node's wait lets it run."""

    def __init__(self, memory: GpuMemory) -> None:
        super().__init__(META)
        self.memory = memory
        self.aside = lambda work: self.side.event(self._booked(work))

    def here(self, work):
        return super().here(self._booked(work))

    def _booked(self, work: Callable) -> Callable:
        def booked():
            with using(self.memory):
                return work()

        return booked


def untouched(nbytes: int, dtype) -> np.ndarray:
    """Return zeros that the system does not count until they are written."""
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | NO_RESERVE
    return np.frombuffer(mmap.mmap(-1, nbytes, flags), dtype)


def ignore(*_, **__) -> int:
    """Unlike a mock, it does not keep its arguments."""
    return 0


@contextmanager
def without_values() -> Iterator[None]:
    """Also leave out the host's passes that set θ and hash the weights: all is zero."""
    with ExitStack() as stack:
        numpy = SimpleNamespace(zeros=untouched, empty=untouched, uint8=np.uint8)
        stack.enter_context(mock.patch.object(method_arrays, "np", numpy))
        stack.enter_context(mock.patch.object(values.Values, "begin", ignore))
        stack.enter_context(mock.patch.object(values, "zlib", SimpleNamespace(crc32=ignore)))
        stack.enter_context(MetaGpus())
        yield


def device_memory_of(weights: list[torch.Tensor], gpu: GpuMemory) -> DeviceMemory:
    layout = Layout.blocks([field_of(f"p{i}", one) for i, one in enumerate(weights)])
    return DeviceMemory(MetaStreams(gpu), None, layout, weights)


class Node:
    """One rank that trains with AdamW.

    Attributes:
        gpu: its memory.
        plain: the bytes of weights, gradients and the optimizer's state.
        activations: the bytes that a forward pass takes; they are free again during the step.
    """

    def __init__(self, sim: Simulation, rank: int, model: Qwen, free: int, *, lora: bool) -> None:
        self.gpu = GpuMemory()
        self.activations = 0
        with using(self.gpu):
            self._base = model.base()
            self.trained = model.adapters() if lora else self._base
            self._gradients_and_state = [torch.empty_like(one) for one in self.trained * 3]
        self.plain = self.gpu.live
        self.gpu.limit = self.plain + free
        memory = device_memory_of(self.trained, self.gpu)
        ctx = RankContext(sim.cluster, rank, memory.layout, sim.board.wire(rank), memory)
        self.engine = Engine(ctx, METHOD, timing="awc")

    def forward(self) -> None:
        with using(self.gpu):
            torch.empty(self.activations, dtype=torch.uint8, device=META)

    @property
    def host_arrays(self) -> int:
        """The bytes of the method's arrays that are on the host."""
        own = self.engine.ctx.values
        arrays = (*own._arrays._arrays.values(), *own._replicas._arrays.values())
        return sum(array.nbytes for array in arrays if isinstance(array, np.ndarray))


class Job:
    """Two nodes, on whose GPUs weights, gradients and state leave so many bytes ``free``."""

    def __init__(self, model: Qwen, free: tuple[int, int], *, lora: bool) -> None:
        self._sim = Simulation.of_vector(2, METHOD)
        self.nodes = [Node(self._sim, rank, model, free[rank], lora=lora) for rank in range(2)]

    def step(self) -> None:
        for node in self.nodes:
            node.forward()
            assert node.engine.reduced() is None
            node.engine.before_step()
        self._sim.run([node.engine.after_step() for node in self.nodes], patience=PATIENCE)

    def merge(self) -> None:
        self._sim.run([node.engine.average() for node in self.nodes], patience=PATIENCE)


@dataclass(frozen=True)
class Added:
    """What the recipe adds on one node, in bytes.

    Attributes:
        trained: the size of the trained weights.
        plain: see ``Node``.
        kept: on the GPU between two steps.
        peak: on the GPU at most, merges included.
        promised: what ``run`` prints for the peak, if the arrays are on the host.
        arrays: on the host between two steps.
        buffers: all else on the host at its peak, for both nodes together; 0 unless ``traced``.
        pcie: copied in a step, in both directions together.
    """

    trained: int
    plain: int
    kept: int
    peak: int
    promised: int
    arrays: int
    buffers: int
    pcie: int


def measure(model: Qwen, *, lora: bool, traced: bool = True) -> list[Added]:
    """Take two steps and a merge; return the figures of the full GPU, and of the one with room."""
    with without_values():
        job = Job(model, (GB, 200 * GB), lora=lora)
        if traced:
            tracemalloc.start()
        try:
            job.step()
            before = [node.gpu.up + node.gpu.down for node in job.nodes]
            job.step()
            steady = [(n.gpu.live, n.host_arrays, n.gpu.up + n.gpu.down) for n in job.nodes]
            job.merge()
            buffers = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    found = []
    for node, earlier, (live, arrays, copied) in zip(job.nodes, before, steady, strict=True):
        trained = sum(one.nbytes for one in node.trained)
        moved_once = 3 * node.engine.layout.nbytes - arrays
        kept, peak = live - node.plain, node.gpu.peak - node.plain
        pcie = copied - earlier - moved_once
        promised = scratch_bytes(node.engine.layout)
        found.append(Added(trained, node.plain, kept, peak, promised, arrays, buffers, pcie))
    return found


def main() -> None:
    print("| model | plain program | with | GPU, between steps | GPU, peak | host | PCIe a step |")
    print("| --- | --: | --- | --: | --: | --: | --: |")
    for name, model in MODELS.items():
        for lora in (False, True):
            full, roomy = measure(model, lora=lora)
            title = f"{name}, {'LoRA' if lora else 'all weights'}"
            size = full.trained
            row(title, amount(full.plain), "DDP", size, size, 0, 2 * size)
            for how, one in (("sparse, 1 GB free", full), ("sparse, with room", roomy)):
                row("", "", how, one.kept, one.peak, one.arrays + one.buffers, one.pcie)


def row(*cells: str | int) -> None:
    texts = (cell if isinstance(cell, str) else amount(cell) for cell in cells)
    print(f"| {' | '.join(texts)} |", flush=True)


if __name__ == "__main__":
    main()

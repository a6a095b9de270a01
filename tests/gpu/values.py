"""Each case trains a small model on the GPU and on the CPU, and compares the weights."""

from __future__ import annotations

import tempfile
import zlib
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from gossip_hvd.job import ranks
from gossip_hvd.topology import Custom
from gossip_hvd.torch import ddp
from gpu.settings import gossiping
from gpu.stand_in import a_card, offloading
from gpu.table import Table

CPU = torch.device("cpu")
STEPS, MIDDLE = 4, 2

OPTIONS = {
    "sparse": {"recipe": "sparse"},
    "default": {},
    "accurate": {"recipe": "accurate"},
    "int8": {"timing": "delayed", "wire_dtype": "int8"},
    "int4": {"timing": "delayed", "wire_dtype": "int4"},
}
"""The options whose values are checked."""


def _uneven_ring(nodes: int, *_: int) -> np.ndarray:
    """Node 0 gives the next one three quarters of its mass, and all others give half."""
    given = np.diag([0.75] + [0.5] * (nodes - 1))
    return np.eye(nodes) - given + np.roll(given, 1, 0)


UNEVEN = Custom.from_function(_uneven_ring, "column")


class Attach:
    """README's lines for DDP. Models on the CPU need a group of gloo, as do ``shared`` GPUs."""

    def __init__(self, *, shared: bool = False) -> None:
        self._gloo, self._shared = dist.new_group(backend="gloo"), shared

    def parallel(self, model: nn.Module) -> nn.Module:
        group = self.group(next(model.parameters()))
        return nn.parallel.DistributedDataParallel(model, process_group=group)

    def group(self, tensor: torch.Tensor) -> Any:
        return None if tensor.is_cuda and not self._shared else self._gloo

    def distribute(self, model: nn.Module, optimizer: Any, options: Mapping[str, Any]) -> None:
        ddp.attach(model, optimizer, **gossiping(options))

    def average(self, model: nn.Module, optimizer: Any) -> None:
        optimizer.gossip.average_parameters()

    def largest(self, value: float) -> float:
        dist.all_reduce(found := torch.tensor(value).double(), dist.ReduceOp.MAX, self._gloo)
        return float(found)


@dataclass
class Horovod:
    """README's lines for Horovod."""

    hvd: Any

    def parallel(self, model: nn.Module) -> nn.Module:
        return model

    def distribute(self, model: nn.Module, optimizer: Any, options: Mapping[str, Any]) -> None:
        self.hvd.DistributedOptimizer(optimizer, model.named_parameters(), **gossiping(options))

    def average(self, model: nn.Module, optimizer: Any) -> None:
        self.hvd.average_parameters(model)

    def largest(self, value: float) -> float:
        return float(self.hvd.allgather(torch.tensor([value]).double()).max())


@dataclass(frozen=True)
class Case:
    """One way to train.

    Attributes:
        options: of ``attach`` or ``DistributedOptimizer``.
        amp: float16 with a loss scaler, which skips the step in the middle on node 0.
        skips: node 0 skips that step by hand, and every step ends with an all-reduce of the loss.
        restarts: on the GPU, a new model goes on from a checkpoint in the middle.
        averages: calls ``average_parameters`` in the middle.
        side_stream: on the GPU, the whole program runs on a stream of its own.
        mixed: the last node stays on the CPU.
        on_host: the method takes the slower path, on which the host mixes.
        offloads: the method's arrays stay on the host, and pass through the GPU in batches.
    """

    options: Mapping[str, Any] = field(default_factory=dict)
    amp: bool = False
    skips: bool = False
    channels_last: bool = False
    compiled: bool = False
    restarts: bool = False
    averages: bool = False
    side_stream: bool = False
    mixed: bool = False
    on_host: bool = False
    offloads: bool = False

    @property
    def allowed(self) -> float:
        """The relative distance that rounding explains: a last bit may tip a coarser rounding."""
        return 1e-3 if self.amp or self.options.keys() & {"wire_dtype", "recipe"} else 1e-5


def both_timings(name: str, case: Case) -> dict[str, Case]:
    return {
        f"{name}, {timing}": replace(case, options={**case.options, "timing": timing})
        for timing in ("blocking", "delayed")
    }


RECOMMENDED = {
    **{name: Case(options) for name, options in OPTIONS.items()},
    "sparse, AMP with a skipped step": Case(OPTIONS["sparse"], amp=True),
    "default, AMP with a skipped step": Case(amp=True),
}
IN_NODES = {
    **RECOMMENDED,
    **both_timings("crossover", Case()),
    "allreduce": Case({"method": "allreduce"}),
}
CASES = {
    **IN_NODES,
    "sparse, the last node on the CPU": Case(OPTIONS["sparse"], mixed=True),
    "sparse, offloaded, with a skipped step": Case(OPTIONS["sparse"], amp=True, offloads=True),
    "sparse, checkpoint": Case(OPTIONS["sparse"], restarts=True),
    "ceca, which mixes on the host": Case({"method": "ceca"}, on_host=True),
    "sgp with unequal masses": Case({"method": "sgp", "topology": UNEVEN, "timing": "delayed"}),
    "gossip_pga": Case({"method": "gossip_pga", "period": 3}),
    "progress by hooks, delayed": Case({"timing": "delayed", "progress": "hooks"}),
    "a side stream": Case(side_stream=True),
    **both_timings("wire of bfloat16", Case({"wire_dtype": "bfloat16"})),
    **both_timings("gossip, wire of float16", Case({"method": "gossip", "wire_dtype": "float16"})),
    **both_timings("AMP with a skipped step", Case(amp=True)),
    **both_timings("channels_last", Case(channels_last=True)),
    **both_timings("a side stream", Case(side_stream=True)),
    **both_timings("checkpoint", Case(restarts=True)),
    **both_timings("average_parameters", Case(averages=True)),
}
SKIPS = {
    f"{name}, a skip by hand, then all_reduce": Case(OPTIONS[name], skips=True)
    for name in ("default", "sparse")
}
COMPILED = both_timings("crossover", Case(compiled=True))


def compare(table: Table, title: str, cases: Mapping[str, Case], api: Any) -> None:
    """A row for each case. Training alone must differ by far more, or the row would say nothing."""
    alone, _ = trained(Case({"method": "none"}), CPU, api)
    for name, case in cases.items():
        expected, _ = trained(replace(case, compiled=False, restarts=False), CPU, api)
        stays = case.mixed and ranks.node() == ranks.nodes() - 1
        with nullcontext(CPU) if stays else a_card(holds_a_model=not case.on_host) as device:
            aside = case.side_stream and device.type == "cuda"
            stream = torch.cuda.stream(torch.cuda.Stream()) if aside else nullcontext()
            with stream, offloading(case.offloads):
                found, merged = trained(case, device, api)
        error, effect = (
            api.largest(float(((found - other).norm() / other.norm()).nan_to_num(torch.inf)))
            for other in (expected, alone)
        )
        equal = api.largest(merged) == -api.largest(-merged)
        right = (
            equal and error <= case.allowed and (effect > 10 * case.allowed or ranks.nodes() < 2)
        )
        table.check(right, f"{title}: {name}", f"{error:.0e}", f"{case.allowed:.0e}")


def trained(case: Case, device: torch.device, api: Any) -> tuple[torch.Tensor, int]:
    """This rank's weights after a few steps, and a checksum of the merged model."""
    model, optimizer = made(case, device, api)
    scaler = torch.amp.GradScaler(device.type, init_scale=256.0, enabled=case.amp)
    data = torch.Generator().manual_seed(ranks.rank())
    for step in range(STEPS):
        if step == MIDDLE and case.restarts:
            model, optimizer = restarted(case, device, api, model, optimizer)
        if step == MIDDLE and case.averages:
            api.average(model, optimizer)
        images = torch.randn(8, 3, 8, 8, generator=data).to(device)
        labels = torch.randint(10, (8,), generator=data).to(device)
        optimizer.zero_grad()
        with torch.autocast(device.type, torch.float16, enabled=case.amp):
            loss = nn.functional.cross_entropy(model(images), labels)
        overflows = case.amp and step == MIDDLE and ranks.node() == 0
        scaler.scale(loss * torch.inf if overflows else loss).backward()
        if not (case.skips and step == MIDDLE and ranks.node() == 0):
            scaler.step(optimizer)
            scaler.update()
        if case.skips:
            dist.all_reduce(loss.detach(), group=api.group(loss))

    def weights() -> torch.Tensor:
        return torch.cat([p.detach().cpu().flatten() for p in model.parameters()])

    optimizer.gossip.drain()
    own = weights()
    api.average(model, optimizer)  # as every program ends
    merged = weights()
    # After a few sparse rounds a replica is still close to one that has trained alone.
    return merged if "recipe" in case.options else own, zlib.crc32(merged.numpy()) >> 8


def made(case: Case, device: torch.device, api: Any) -> tuple[nn.Module, torch.optim.Optimizer]:
    """A model with small tensors that share a chunk, and a large one of several chunks."""
    torch.manual_seed(0)
    layers = nn.Conv2d(3, 7, 3), nn.Tanh(), nn.Flatten(), nn.Linear(252, 131), nn.Tanh()
    form = torch.channels_last if case.channels_last else torch.contiguous_format
    model = api.parallel(nn.Sequential(*layers, nn.Linear(131, 10)).to(device, memory_format=form))
    if case.compiled:
        model.compile(backend="inductor" if device.type == "cuda" else "eager")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    gossips = "recipe" not in case.options and case.options.get("method") != "none"
    chunks = {"chunk_bytes": 1 << 16} if gossips else {}
    api.distribute(model, optimizer, {**case.options, **chunks})
    return model, optimizer


def restarted(
    case: Case, device: torch.device, api: Horovod, model: nn.Module, optimizer: Any
) -> tuple[nn.Module, torch.optim.Optimizer]:
    with tempfile.TemporaryDirectory() as mine:
        folder = api.hvd.broadcast_object(mine)
        api.hvd.save_checkpoint(folder, model=model, optimizer=optimizer)
        optimizer.gossip.drain()
        model, optimizer = made(case, device, api)
        api.hvd.restore(folder, model=model, optimizer=optimizer)
        api.hvd.barrier()
    return model, optimizer

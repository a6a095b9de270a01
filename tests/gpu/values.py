"""Each case trains a small model on the card and on the CPU, and compares the weights."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, replace

import torch
from torch import nn

import gossip_hvd.torch as hvd
from gpu.stand_in import a_card
from gpu.table import Table

CPU = torch.device("cpu")
STEPS, MIDDLE = 4, 2


@dataclass(frozen=True)
class Case:
    """One way to train.

    Attributes:
        amp: float16 with a loss scaler, which skips the step in the middle on node 0.
        restarts: on the card, a new model goes on from a checkpoint in the middle.
        averages: calls ``average_parameters`` in the middle.
        progress: who moves an overlapped exchange.
        side_stream: on the card, the whole program runs on a stream of its own.
    """

    method: str = "crossover"
    timing: str = "atc"
    wire: str | None = None
    amp: bool = False
    channels_last: bool = False
    compiled: bool = False
    restarts: bool = False
    averages: bool = False
    progress: str = "auto"
    side_stream: bool = False

    @property
    def allowed(self) -> float:
        """The relative distance that rounding explains: a last bit may tip a coarser rounding."""
        return 1e-3 if self.amp or self.wire else 1e-5


def both_timings(name: str, case: Case) -> dict[str, Case]:
    return {f"{name}, {timing.upper()}": replace(case, timing=timing) for timing in ("atc", "awc")}


IN_NODES = {**both_timings("crossover", Case()), "allreduce": Case("allreduce")}
CASES = {
    **IN_NODES,
    **both_timings("gossip", Case("gossip")),
    "sgp, which mixes on the host": Case("sgp"),
    **both_timings("wire of bfloat16", Case(wire="bfloat16")),
    **both_timings("wire of float16", Case("gossip", wire="float16")),
    **both_timings("wire of int8", Case(wire="int8")),
    **both_timings("AMP with a skipped step", Case(amp=True)),
    **both_timings("channels_last", Case(channels_last=True)),
    **both_timings("a side stream", Case(side_stream=True)),
    **both_timings("checkpoint", Case(restarts=True)),
    **both_timings("average_parameters", Case(averages=True)),
    "progress by hooks, AWC": Case(timing="awc", progress="hooks"),
}
COMPILED = both_timings("crossover", Case(compiled=True))


def compare(table: Table, title: str, cases: Mapping[str, Case]) -> None:
    """A row for each case. Training alone must differ by far more, or the row would say nothing."""
    table.head(title, "from CPU", "allowed", "from alone")
    alone = trained(Case("none"), CPU)
    for name, case in cases.items():
        expected = trained(replace(case, compiled=False, restarts=False), CPU)
        with a_card() as device:
            aside = case.side_stream and device.type == "cuda"
            with torch.get_device_module(device).stream(torch.cuda.Stream() if aside else None):
                found = trained(case, device)
        error, effect = distance(found, expected), distance(found, alone)
        right = error <= case.allowed and (effect > 10 * case.allowed or hvd.nodes() == 1)
        table.check(right, name, *(f"{one:.1e}" for one in (error, case.allowed, effect)))


def distance(found: torch.Tensor, expected: torch.Tensor) -> float:
    """The relative distance, on the rank where it is largest."""
    return float(hvd.allgather(((found - expected).norm() / expected.norm()).reshape(1)).max())


def trained(case: Case, device: torch.device) -> torch.Tensor:
    """This rank's weights after a few steps."""
    model, optimizer = made(case, device)
    scaler = torch.amp.GradScaler(device.type, init_scale=256.0, enabled=case.amp)
    data = torch.Generator().manual_seed(hvd.rank())
    for step in range(STEPS):
        if step == MIDDLE and case.restarts:
            model, optimizer = restarted(case, device, model, optimizer)
        if step == MIDDLE and case.averages:
            hvd.average_parameters(model)
        images = torch.randn(8, 3, 8, 8, generator=data).to(device)
        labels = torch.randint(10, (8,), generator=data).to(device)
        optimizer.zero_grad()
        with torch.autocast(device.type, torch.float16, enabled=case.amp):
            loss = nn.functional.cross_entropy(model(images), labels)
        overflows = case.amp and step == MIDDLE and hvd.node() == 0
        scaler.scale(loss * torch.inf if overflows else loss).backward()
        scaler.step(optimizer)
        scaler.update()
    optimizer.gossip.drain()
    weights = torch.cat([p.detach().cpu().flatten() for p in model.parameters()])
    hvd.average_parameters(model)  # as every program ends
    return weights


def made(case: Case, device: torch.device) -> tuple[nn.Module, torch.optim.Optimizer]:
    """A model with small tensors that share a cell, and a large one of several cells."""
    torch.manual_seed(0)
    layers = nn.Conv2d(3, 7, 3), nn.Tanh(), nn.Flatten(), nn.Linear(252, 131), nn.Tanh()
    form = torch.channels_last if case.channels_last else torch.contiguous_format
    model = nn.Sequential(*layers, nn.Linear(131, 10)).to(device, memory_format=form)
    if case.compiled:
        model.compile(backend="inductor" if device.type == "cuda" else "eager")
    return model, hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9),
        model.named_parameters(),
        method=case.method,
        timing=case.timing,
        wire_dtype=case.wire,
        progress=case.progress,
        chunk_bytes=1 << 16,
    )


def restarted(
    case: Case, device: torch.device, model: nn.Module, optimizer: torch.optim.Optimizer
) -> tuple[nn.Module, torch.optim.Optimizer]:
    with tempfile.TemporaryDirectory() as mine:
        folder = hvd.broadcast_object(mine)
        hvd.save_checkpoint(folder, model=model, optimizer=optimizer)
        optimizer.gossip.drain()
        model, optimizer = made(case, device)
        hvd.restore(folder, model=model, optimizer=optimizer)
        hvd.barrier()
    return model, optimizer

"""Measures steps against their goals, and writes a trace of one step for each timing.

All ranks work at the same time in every measurement, since they share the card and its bus. Without
a card a tiny model runs through the same code, and its times are not judged.
"""

from __future__ import annotations

import gc
import time
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import nn

import gossip_hvd.torch as hvd
from gossip_hvd.transport import mpi
from gpu.stand_in import a_card
from gpu.table import Table

REAL = torch.cuda.is_available()
LAYERS, WIDTH, COMPUTE, REPEATS = (21, 2048, 0.2, 20) if REAL else (2, 128, 1e-3, 2)
NBYTES = 4 * LAYERS * WIDTH**2
CELL = 1 << 22
HIDDEN, OVER_THE_LIMIT = 1.05, 1.2


@dataclass(frozen=True)
class Measured:
    seconds: float
    memory: int
    waits: int


class Training:
    """A perceptron; plain PyTorch if there is no timing."""

    def __init__(self, device: torch.device, timing: str | None, batch: int) -> None:
        gc.collect()
        torch.manual_seed(0)
        layers = (nn.Linear(WIDTH, WIDTH, bias=False, device=device) for _ in range(LAYERS))
        self.model, self.inputs = nn.Sequential(*layers), torch.randn(batch, WIDTH, device=device)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        if timing is not None:
            how = {"method": "crossover", "timing": timing, "chunk_bytes": CELL}
            hvd.DistributedOptimizer(self.optimizer, self.model.named_parameters(), **how)

    def backward(self) -> None:
        self.optimizer.zero_grad()
        self.model(self.inputs).square().mean().backward()

    def step(self) -> None:
        self.backward()
        self.optimizer.step()

    def watched_step(self) -> tuple[int, int]:
        """The most bytes on the card during ``step()``, and the waits that PyTorch saw before."""
        if not REAL:
            return 0, 0
        with warnings.catch_warnings(record=True) as heard:
            warnings.simplefilter("always")
            torch.cuda.set_sync_debug_mode("warn")
            self.backward()
            torch.cuda.set_sync_debug_mode("default")
        torch.cuda.reset_peak_memory_stats()
        self.optimizer.step()
        waits = sum("called a synchronizing" in f"{one.message}" for one in heard)
        return torch.cuda.memory_stats()["requested_bytes.all.peak"], waits

    def trace(self, file: Path) -> None:
        if hvd.rank():
            self.step()
            return
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            with torch.profiler.profile() as profile:
                self.step()
                idle()
        profile.export_chrome_trace(f"{file}")


def measure(table: Table, out: Path) -> None:
    with a_card() as device:
        batch = 1024 if REAL else 8
        for _ in range(3):
            batch = max(1, round(batch * COMPUTE / seconds(Training(device, None, batch).step)))
        found = [measured(Training(device, timing, batch)) for timing in (None, "atc", "awc")]
        report(table, *found, bus=seconds(over_the_bus(device)), link=seconds(over_the_link()))
        for timing in ("atc", "awc"):  # afterwards, since the profiler slows all that follows
            training = Training(device, timing, batch)
            training.step()
            training.step()
            training.trace(out / f"trace-{timing}.json")
            hvd.average_parameters(training.model)


def measured(training: Training) -> Measured:
    found = Measured(seconds(training.step), *training.watched_step())
    if hasattr(training.optimizer, "gossip"):
        training.optimizer.gossip.drain()
    return found


def report(
    table: Table, plain: Measured, atc: Measured, awc: Measured, *, bus: float, link: float
) -> None:
    def row(name: str, value: float, goal: float | None = None) -> None:
        cells = [] if goal is None else [f"{goal:.1f}", "met" if value <= goal else "MISSED"]
        table.row(name, *([f"{value:.1f}", *cells] if REAL else ["no GPU"]))

    table.head(f"{NBYTES / 1e6:.3g} MB, mean of {REPEATS} steps", "measured", "at most")
    row("a step of plain PyTorch, ms", 1e3 * plain.seconds)
    row("the bytes over PCIe, both ways at once, ms", 1e3 * bus)
    row("the bytes over the link (MPI), ms", 1e3 * link)
    row("AWC: a step, ms", 1e3 * awc.seconds, 1e3 * HIDDEN * plain.seconds)
    exchange = atc.seconds - plain.seconds
    row("ATC: the exchange, ms", 1e3 * exchange, 1e3 * OVER_THE_LIMIT * max(bus, link))
    row("waits for the card outside step()", atc.waits + awc.waits, 0)
    more = round((atc.memory - plain.memory) / 2**20, 1)
    row("ATC: more memory on the card, MiB", more, CELL / 2**20)
    row("AWC: more memory on the card, MiB", (awc.memory - plain.memory) / 2**20)


def seconds(work: Callable[[], object]) -> float:
    """The mean time of a call after two others, on the slowest rank."""
    work()
    work()
    idle()
    hvd.barrier()
    start = time.perf_counter()
    for _ in range(REPEATS):
        work()
    idle()
    return float(hvd.allreduce(torch.tensor((time.perf_counter() - start) / REPEATS), op=hvd.Max))


def idle() -> None:
    if REAL:
        torch.cuda.synchronize()


def over_the_bus(device: torch.device) -> Callable[[], None]:
    module = torch.get_device_module(device)
    host = torch.zeros(2, NBYTES, dtype=torch.uint8, pin_memory=REAL)
    card = host.to(device, copy=True)
    copies = (module.Stream(), host[0], card[0]), (module.Stream(), card[1], host[1])

    def work() -> None:
        for stream, target, source in copies:
            with module.stream(stream):
                target.copy_(source, non_blocking=True)

    return work


def over_the_link() -> Callable[[], None]:
    world, (sent, received) = mpi.start().COMM_WORLD.Dup(), np.ones((2, NBYTES), np.uint8)
    to, source = ((hvd.rank() + shift) % hvd.size() for shift in (1, -1))
    return lambda: world.Sendrecv(sent, to, recvbuf=received, source=source)

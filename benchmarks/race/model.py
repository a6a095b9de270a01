"""The model that every rank of every contender trains, and the measurement of its steps.

The model sleeps instead of computing: for a third of the time in forward and for two thirds in
backward, distributed over the layers. So gradients appear one after the other as in a real model,
although eight ranks share two cores.
"""

from __future__ import annotations

import argparse
import faulthandler
import json
import math
import os
import random
import resource
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from benchmarks.testbed import LINK

LAYERS = 8

PERIOD = 0.01
"""Seconds between two samples of the meter."""


class _Sleep(torch.autograd.Function):
    """Sleeps instead of computing; the gradient of the weight is a constant."""

    @staticmethod
    def forward(ctx: Any, x: Any, weight: Any, forward: float, backward: float) -> Any:
        ctx.backward_seconds, ctx.shape = backward, weight.shape
        time.sleep(forward)
        return x.clone()

    @staticmethod
    def backward(ctx: Any, grad: Any) -> Any:
        time.sleep(ctx.backward_seconds)
        return grad, torch.full(ctx.shape, 1e-3), None, None


class _Layer(torch.nn.Module):
    def __init__(self, size: int, forward: float, backward: float) -> None:
        super().__init__()
        # A matrix, since some hooks, such as PowerSGD, compress only matrices.
        rows = next(n for n in range(math.isqrt(size), 0, -1) if size % n == 0)
        self.weight = torch.nn.Parameter(torch.zeros(rows, size // rows))
        self._seconds = (forward, backward)

    def forward(self, x: torch.Tensor) -> Any:
        return _Sleep.apply(x, self.weight, *self._seconds)  # type: ignore[no-untyped-call]


class SleepingModel(torch.nn.Module):
    """Equal layers that sleep instead of computing.

    Args:
        nbytes: size of all parameters, in float32.
        compute: seconds of sleep in one step.
        count: of the layers.
    """

    def __init__(self, nbytes: int, compute: float, count: int = LAYERS) -> None:
        super().__init__()
        size, share = nbytes // 4 // count, compute / count
        layers = [_Layer(size, share / 3, share * 2 / 3) for _ in range(count)]
        self.layers = torch.nn.Sequential(*layers)

    def forward(self, x: torch.Tensor) -> Any:
        return self.layers(x)


@dataclass
class Meter:
    """Wakes up every 10 ms to read the counters of the link, and measures how late it wakes up.

    Attributes:
        keep: whether to keep samples.
        samples: time, bytes received so far, bytes sent so far.
        overslept: the longest delay of a wake-up. If it is tenths of a second, the processors were
            too busy for this rank, and its times are useless.
    """

    keep: bool
    samples: list[tuple[float, int, int]] = field(default_factory=list)
    overslept: float = 0.0

    def run(self, stop: threading.Event) -> None:
        """Measure until ``stop`` is set."""
        last = time.monotonic()
        while not stop.wait(PERIOD):
            now = time.monotonic()
            self.overslept = max(self.overslept, now - last - PERIOD)
            last = now
            if self.keep:
                self.samples.append((now, *link_bytes()))


@dataclass
class Rank:
    """One rank of a contender: its arguments and its times.

    Attributes:
        arguments: those of the command line.
        rank: the number of this rank.
        size: the number of ranks.
        marks: the times at which each step, its backward pass and its update began, and at which it
            ended. The clock is the same for all ranks of the machine.
    """

    arguments: argparse.Namespace
    rank: int
    size: int
    marks: list[tuple[float, float, float, float]] = field(default_factory=list)

    @classmethod
    def parse(cls, add: Callable[[argparse.ArgumentParser], object] | None = None) -> Rank:
        """Read the command line; ``add`` may add the options of one program."""
        faulthandler.register(signal.SIGUSR1)  # This signal prints the stack of a rank that hangs.
        parser = argparse.ArgumentParser()
        parser.add_argument(
            "--out", type=Path, required=True, help="folder for the JSON file of each rank"
        )
        parser.add_argument("--steps", type=int, default=40)
        parser.add_argument("--warm-up", type=int, default=3)
        parser.add_argument("--bytes", type=int, default=34_000_000)
        parser.add_argument("--compute", type=float, default=1.0)
        parser.add_argument("--ranks-per-host", type=int, default=2)
        parser.add_argument("--late-chance", type=float, default=0.0)
        parser.add_argument("--late-seconds", type=float, default=0.0)
        parser.add_argument("--meter", action="store_true", help="sample the link's counters")
        if add is not None:
            add(parser)
        prefix = "PMI" if "PMI_RANK" in os.environ else "OMPI_COMM_WORLD"  # MPICH, or Open MPI
        # `launch` starts a node of one rank without mpirun.
        rank, size = int(os.getenv(f"{prefix}_RANK", "0")), int(os.getenv(f"{prefix}_SIZE", "1"))
        return cls(parser.parse_args(), rank, size)

    @property
    def host(self) -> int:
        """The number of this rank's host."""
        return self.rank // int(self.arguments.ranks_per_host)

    def model(self) -> SleepingModel:
        """Make the model."""
        torch.set_num_threads(1)
        return SleepingModel(self.arguments.bytes, self.arguments.compute)

    def train(self, model: torch.nn.Module, update: Callable[[], object], **options: Any) -> None:
        """Train a PyTorch model, measure its steps, and save the results.

        Args:
            model: the model, as wrapped by the contender.
            update: called after backward; runs the optimizer's step.
            options: as for ``measure``.
        """
        x = torch.zeros(1)

        def take_steps(steps: Sequence[int]) -> None:
            for step in steps:
                self._step(model, update, x, step)

        self.measure(take_steps, **options)

    def measure(
        self,
        train: Callable[[Sequence[int]], object],
        *,
        barrier: Callable[[], object],
        drain: Callable[[], object] = lambda: None,
        about: dict[str, str] | None = None,
        extra: Callable[[], dict[str, Any]] = dict,
    ) -> None:
        """Measure the steps of any training function, and save the results.

        Args:
            train: takes the steps with these numbers, and appends the times of each to ``marks``.
            barrier: returns when all ranks have called it.
            drain: finishes exchanges in flight; this time is measured too.
            about: versions of the libraries.
            extra: called at the end; returns more results to save.
        """
        train(range(-self.arguments.warm_up, 0))
        drain()
        barrier()
        self.marks.clear()
        cpu = _cpu_seconds()
        with self._meter() as meter:
            begin = time.monotonic()
            train(range(self.arguments.steps))
            drain()
            end = time.monotonic()
        cpu = _cpu_seconds() - cpu
        barrier()
        self.save(
            {
                "begin": begin,
                "end": end,
                "wall": (end - begin) / self.arguments.steps,
                "steps": [mark[3] - mark[0] for mark in self.marks],
                "marks": self.marks,
                "cpu": cpu / self.arguments.steps,
                "late": [self.late(step) for step in range(self.arguments.steps)],
                "about": {"torch": torch.__version__, **(about or {})},
                "meter": meter.samples,
                "overslept": meter.overslept,
                "threads": _threads(),
                **extra(),
            }
        )

    def save(self, found: dict[str, Any]) -> None:
        """Save the results of this rank, for the process that has started the ranks."""
        path = self.arguments.out / f"{self.rank}.json"
        path.write_text(json.dumps({"rank": self.rank, "host": self.host, **found}))

    def _step(
        self, model: torch.nn.Module, update: Callable[[], object], x: torch.Tensor, step: int
    ) -> None:
        begin = time.monotonic()
        if late := self.late(step):
            time.sleep(late)
        y = model(x)
        backward = time.monotonic()
        y.backward()
        updated = time.monotonic()
        update()
        self.marks.append((begin, backward, updated, time.monotonic()))

    def late(self, step: int) -> float:
        """Seconds by which this host is late in a step; equal on all its ranks."""
        draw = random.Random(f"late {self.host} {step}").random()
        return self.arguments.late_seconds if draw < self.arguments.late_chance else 0.0

    @contextmanager
    def _meter(self) -> Iterator[Meter]:
        """A meter that runs inside this context, on the first rank of each host."""
        meter = Meter(keep=self.arguments.meter)
        if self.rank % self.arguments.ranks_per_host:
            yield meter
            return
        stop = threading.Event()
        thread = threading.Thread(target=meter.run, args=(stop,), daemon=True)
        thread.start()
        yield meter
        stop.set()
        thread.join()


def link_bytes() -> tuple[int, int]:
    """Bytes received and sent so far on this host's link."""
    for line in Path("/proc/self/net/dev").read_text().splitlines():
        name, _, counts = line.partition(":")
        if name.strip() == LINK:
            numbers = counts.split()
            return int(numbers[0]), int(numbers[8])
    return 0, 0


def _threads() -> list[tuple[str, float]]:
    """Name and processor seconds of every thread of this process."""
    tick, found = os.sysconf("SC_CLK_TCK"), []
    for task in sorted(Path("/proc/self/task").iterdir(), key=lambda p: int(p.name)):
        try:
            name, _, rest = (task / "stat").read_text().partition("(")[2].rpartition(")")
        except (FileNotFoundError, ProcessLookupError):  # the thread has just ended
            continue
        fields = rest.split()
        found.append((name, (int(fields[11]) + int(fields[12])) / tick))
    return found


def _cpu_seconds() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime

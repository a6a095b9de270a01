"""The program of one host: it imports PyTorch once, and trains in a child process for each order.

An order is a line of JSON on the standard input. It has two answers, each a line on the standard
output: ``"warm"`` after the warm-up, and what ``train`` has measured. A failure is answered by
``null``. All other output goes to the standard error.
"""

from __future__ import annotations

import atexit
import gc
import itertools
import json
import os
import random
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import IO, Any

import torch

from gossip_hvd.engine.progress import seconds_of_arithmetic
from gossip_hvd.failures.waits import seconds_waited
from gossip_hvd.torch import ddp

BATCH = 48
"""Samples of a machine of speed 1."""

LIMIT = 240
"""Seconds after which a run is ended."""


def megabytes(name: str) -> float:
    """Return an entry of this process's status, such as its peak of resident memory."""
    return int(Path("/proc/self/status").read_text().split(f"{name}:")[1].split()[0]) * 1024 / 1e6


def step(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, width: int, sleep: float
) -> None:
    """Train on one sample, and sleep where an accelerator would compute."""
    optimizer.zero_grad()
    loss = model(torch.randn(1, width)).square().mean()
    time.sleep(sleep)
    loss.backward()
    optimizer.step()


def train(order: dict[str, Any], answers: IO[str]) -> list[dict[str, float]]:
    """Train and merge; return the figures of each repeat, such as a step's seconds."""
    os.environ.update(order["variables"])
    torch.manual_seed(0)
    width, steps = order["width"], order["steps"]
    small = torch.nn.Linear(width, 1)
    step(small, torch.optim.SGD(small.parameters(), 0.01), width, 0.0)  # It loads PyTorch's code.
    before = megabytes("VmRSS")
    layers = (torch.nn.Linear(width, width, bias=False) for _ in range(order["layers"]))
    model = torch.nn.Sequential(*layers)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    gossip = ddp.attach(model, optimizer, **order["options"])
    torch.manual_seed(1 + order["host"])
    draw = random.Random(order["host"])  # Both jobs of a row get the same uneven steps.
    warm_up = order["warm_up"]
    count = warm_up + order["repeats"] * steps
    batches = ddp.DistributedSampler(range(BATCH * ddp.size() * (count + 1))).batches(BATCH)
    ends, sizes, waited = [], [], []
    for batch in itertools.islice(batches, count):
        seconds = order["compute"] * len(batch) / BATCH / order["speed"]
        step(model, optimizer, width, seconds * draw.lognormvariate(0, order["spread"]))
        ends.append(time.monotonic())
        sizes.append(len(batch) / BATCH)
        waited.append(seconds_waited() - seconds_of_arithmetic())
        if len(ends) == warm_up:
            print('"warm"', file=answers)
    gossip.average_parameters()
    memory = (megabytes("VmHWM") - before) / (4 * width**2 * order["layers"] / 1e6)
    return [
        {
            "step": (ends[first + steps - 1] - ends[first - 1]) / steps,
            "batches": sum(sizes[first : first + steps]) / steps,
            "waiting": (waited[first + steps - 1] - waited[first - 1])
            / (ends[first + steps - 1] - ends[first - 1]),
            "memory": memory,
        }
        for first in range(warm_up, count, steps)
    ]


def main() -> None:
    """Carry out all orders."""
    torch.set_num_threads(1)
    torch.optim.SGD([torch.zeros(1)], 0.01)  # The first optimizer imports for seconds.
    gc.freeze()  # Otherwise the children's collector would copy most of this process.
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    print('"ready"', file=answers)
    with tempfile.TemporaryFile("w+") as answer:
        while line := sys.stdin.readline():
            if not (child := os.fork()):
                signal.alarm(LIMIT)
                # It runs after the job's shutdown, and saves the seconds of Python's own.
                atexit.register(os._exit, 0)
                answer.write(json.dumps(train(json.loads(line), answers)))
                answer.flush()
                return
            os.waitpid(child, 0)
            answer.seek(0)
            print(answer.read() or "null", file=answers)
            answer.seek(0)
            answer.truncate()


if __name__ == "__main__":
    main()

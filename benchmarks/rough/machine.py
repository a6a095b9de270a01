"""The program of one host: it imports PyTorch once, and trains in a child process for each order.

An order is a line of JSON on the standard input. The answer, a line on the standard output, is what
``train`` has measured, or ``null`` if it has failed. All other output goes to the standard error.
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
from typing import Any

import torch

from gossip_hvd.torch import ddp

BATCH = 48
"""Samples of a machine of speed 1."""

WARM_UP = 3
"""Steps that are not timed."""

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


def train(order: dict[str, Any]) -> list[dict[str, float]]:
    """Train and merge; for each repeat return a step's seconds and batches, and the peak memory."""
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
    count = WARM_UP + order["repeats"] * steps
    batches = ddp.DistributedSampler(range(BATCH * ddp.size() * (count + 1))).batches(BATCH)
    ends, sizes = [], []
    for batch in itertools.islice(batches, count):
        seconds = order["compute"] * len(batch) / BATCH / order["speed"]
        step(model, optimizer, width, seconds * draw.lognormvariate(0, order["spread"]))
        ends.append(time.monotonic())
        sizes.append(len(batch) / BATCH)
    gossip.average_parameters()
    memory = (megabytes("VmHWM") - before) / (4 * width**2 * order["layers"] / 1e6)
    return [
        {
            "step": (ends[first + steps - 1] - ends[first - 1]) / steps,
            "batches": sum(sizes[first : first + steps]) / steps,
            "memory": memory,
        }
        for first in range(WARM_UP, count, steps)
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
                answer.write(json.dumps(train(json.loads(line))))
                answer.flush()
                return
            os.waitpid(child, 0)
            answer.seek(0)
            print(answer.read() or "null", file=answers)
            answer.seek(0)
            answer.truncate()


if __name__ == "__main__":
    main()

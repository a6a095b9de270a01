"""Counts the files and lines of the package that a default training step passes through.

    mpirun -np 4 --oversubscribe python benchmarks/step_path.py [--list]

Two nodes of two ranks train with PyTorch. Once the checks of the first steps are over, rank 0
traces three steps in all its threads: the adapter, the job, the engine and the transport over MPI.
Another release is counted by putting it on PYTHONPATH.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from pathlib import Path
from types import FrameType
from typing import Any

import torch

import gossip_hvd
import gossip_hvd.torch as hvd

PACKAGE = Path(gossip_hvd.__file__).parent

TRACED = range(34, 37)
"""Steps in which no periodic check runs."""


def executed() -> Counter[Path]:
    """Train; returns for each file the number of different lines that have run."""
    lines: set[tuple[str, int]] = set()
    step = 0

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "line" and step in TRACED:
            lines.add((frame.f_code.co_filename, frame.f_lineno))
        return trace if frame.f_code.co_filename.startswith(f"{PACKAGE}") else None

    threading.settrace(trace)
    sys.settrace(trace)
    hvd.init(node_size=2)
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(256, 256) for _ in range(3)))
    sgd = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), method="crossover")
    while (step := step + 1) < TRACED.stop:
        optimizer.zero_grad()
        model(torch.randn(8, 256)).square().mean().backward()
        optimizer.step()
    sys.settrace(None)
    hvd.average_parameters(model)
    return Counter(Path(name) for name, _ in lines.copy())


def main() -> None:
    """Print the counts on rank 0."""
    found = executed()
    if hvd.rank() == 0:
        for path, count in sorted(found.items()) if "--list" in sys.argv else ():
            print(f"{count:5} {path.relative_to(PACKAGE)}")
        length = sum(path.read_text().count("\n") for path in found)
        print(f"{len(found)} files of {length} lines, of which {found.total()} run")
    hvd.shutdown()


if __name__ == "__main__":
    main()

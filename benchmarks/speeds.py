"""How much of their summed speeds four machines reach if one has half the speed of the others.

    python -m benchmarks.speeds [--speeds 1,1,1,0.5] [--repeats 3] [--steps 20]

The ranks run on this machine, a node each, and sleep in place of computing. Equal batches, a
``BalancedDataLoader`` that measures the speeds, and a batch sampler with declared speeds take
turns. Each trains for ``--warm-up`` steps, in which the loader finds its shares, and is then timed.
A figure is samples a second, as a part of the sum of what the machines would do alone with
computation only. The goal is 90 %.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import subprocess
import sys
import time

from benchmarks.race.saving import add_save
from gossip_hvd.transport.mpi.implementations import MPIRUN

BATCH = 64
"""Samples of each rank in an equal batch."""

METHODS = {
    "crossover": {"method": "crossover"},
    "allreduce": {"method": "allreduce"},
    "sparse": {"recipe": "sparse"},
}
KINDS = ("equal", "balanced", "declared")


def main() -> None:
    """Start the ranks, or be one."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speeds", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--speeds", default="1,1,1,0.5", help="one for each rank")
    parser.add_argument("--compute", type=float, default=0.2, help="seconds of a batch at speed 1")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--warm-up", type=int, default=14)
    parser.add_argument("--steps", type=int, default=20)
    add_save(parser, "speeds")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    asked = parser.parse_args()
    speeds = [float(speed) for speed in asked.speeds.split(",")]
    if asked.inside:
        compare([BATCH * speed / asked.compute for speed in speeds], asked)
        return
    command = ["mpirun", "-np", f"{len(speeds)}", "--bind-to", "none"]
    command += [sys.executable, "-m", "benchmarks.speeds", "--inside", *sys.argv[1:]]
    environ = {**MPIRUN, **os.environ, "GOSSIP_HVD_NODE_SIZE": "1", "OMP_NUM_THREADS": "1"}
    sys.exit(subprocess.run(command, env=environ, check=False).returncode)


def compare(rates: list[float], asked: argparse.Namespace) -> None:
    """On every rank: train with all kinds of batches in turn; rank 0 prints."""
    import gossip_hvd.torch as hvd

    hvd.init()
    saved = {}
    for method in METHODS:
        found: dict[str, list[tuple[float, tuple[int, ...]]]] = {kind: [] for kind in KINDS}
        for _, kind in itertools.product(range(asked.repeats), found):
            found[kind].append(train(rates, method, kind, asked))
        for kind, runs in found.items() if hvd.rank() == 0 else ():
            parts = saved[f"{method}, {kind}"] = [part for part, _ in runs]
            print(
                f"{method:10} {kind:9} {statistics.median(parts):6.1%} of the summed speeds "
                f"({min(parts):.1%} to {max(parts):.1%}), last shares {runs[-1][1]}",
                flush=True,
            )
    if asked.save and hvd.rank() == 0:
        asked.save.write(saved)
    hvd.shutdown()


def train(
    rates: list[float], method: str, kind: str, asked: argparse.Namespace
) -> tuple[float, tuple[int, ...]]:
    """One run; returns its part of the summed speeds, and its last shares."""
    import torch

    import gossip_hvd.torch as hvd
    from gossip_hvd.torch import ddp

    torch.manual_seed(0)
    model, total = torch.nn.Linear(256, 256), BATCH * len(rates)
    sgd = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), **METHODS[method])
    data = torch.randn(total * (asked.warm_up + asked.steps), 256)
    if kind == "declared":
        batches = ddp.DistributedSampler(data).batches(BATCH, speed=rates[hvd.rank()])
        loader = torch.utils.data.DataLoader(data, batch_sampler=batches)
    else:
        loader = hvd.BalancedDataLoader(data, total, speed=1.0 if kind == "equal" else None)
    for step, x in enumerate(itertools.islice(loader, asked.warm_up + asked.steps)):
        if step == asked.warm_up:
            hvd.barrier()
            begin = time.monotonic()
        time.sleep(len(x) / rates[hvd.rank()])
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    hvd.barrier()
    seconds = time.monotonic() - begin
    hvd.average_parameters(model)
    shares = batches.division.shares if kind == "declared" else loader.shares
    return sum(shares) * asked.steps / seconds / sum(rates), shares


if __name__ == "__main__":
    main()

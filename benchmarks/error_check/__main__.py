"""Prints each quantized all-reduce's loss beside the check's verdict on it, for small jobs.

python -m benchmarks.error_check
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from statistics import fmean, geometric_mean, median

import torch

from benchmarks.error_check.averaging import QUANTIZED, Averaging
from benchmarks.error_check.kinds import JOBS, Job
from gossip_hvd.auto.candidates import EXACT

NODES, ROWS, STEPS, SEEDS = 4, 32, 300, (1, 2)


def train(kind: Callable[[], Job], name: str, seed: int) -> tuple[float, Averaging]:
    """Return the test loss of a run whose rate falls to zero in its second half.

    Its all-reduce has this name; without one, the check chooses.
    """
    torch.manual_seed(seed)
    job = kind()
    parameters = [*job.model.parameters()]
    optimizer = job.optimizer(parameters)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda t: min(1, 2 - 2 * t / STEPS))
    is_linear = isinstance(optimizer, torch.optim.SGD)
    averaging = Averaging(parameters, NODES, is_linear=is_linear, fixed=name)
    for _ in range(STEPS):
        for node in range(NODES):
            averaging.add(node, job.loss(ROWS))
        averaging.average()
        optimizer.step()
        schedule.step()
    torch.manual_seed(-1 - seed)
    with torch.no_grad():
        return job.loss(8192).item(), averaging


def verdict(averaging: Averaging, name: str) -> str:
    """Return the usual harm of an all-reduce's worst tensor, or what the job has chosen."""
    if name:
        return f"{median(averaging.harms):.1f}"
    return f"{averaging.choices[-1]}, {fmean(averaging.bits):.1f} bits"


def cells(kind: Callable[[], Job]) -> list[str]:
    """Return for each all-reduce its loss as a multiple of the exact one's, and its verdict."""
    torch.set_num_threads(1)
    exact, found = geometric_mean(train(kind, EXACT, seed)[0] for seed in SEEDS), []
    for name in (*QUANTIZED, ""):
        losses, runs = zip(*(train(kind, name, seed) for seed in SEEDS), strict=True)
        found.append(f"{geometric_mean(losses) / exact:.2f} ({verdict(runs[0], name)})")
    return [f"{exact:.2g}", *found]


def main() -> None:
    """Print a row for each job."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.error_check",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.parse_args()
    print("job", "exact loss", *QUANTIZED, "the job's choice", sep=" | ")
    with ProcessPoolExecutor() as pool:
        for name, row in zip(JOBS, pool.map(cells, JOBS.values()), strict=True):
            print(name, *row, sep=" | ", flush=True)


if __name__ == "__main__":
    main()

"""Prints each quantized all-reduce's loss beside the check's verdict on it, for small jobs.

python -m benchmarks.error_check            # the jobs that the check was not tuned to
python -m benchmarks.error_check --tuned    # those by which its limits were set
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from statistics import geometric_mean

import torch

from benchmarks.error_check.kinds import OTHERS, TUNED, Job
from benchmarks.error_check.training import Run, train
from gossip_hvd.adapter.checks.quantization_error import FOR_A_FINDING, FOR_A_PROOF, WINDOW
from gossip_hvd.compression.codec import Codec
from gossip_hvd.methods import RoundedAllReduce
from gossip_hvd.tuning.config import ALL_REDUCES
from gossip_hvd.tuning.quantization_error import LIMIT, PROOF, GradientSamples

SEEDS = (1, 2)
CODECS = {
    name: row.method.codecs
    for name, row in ALL_REDUCES.items()
    if isinstance(row.method, RoundedAllReduce)
}


def verdict(run: Run, codecs: tuple[Codec, Codec]) -> str:
    """Return what a job with these samples decides, and the largest excess that it sees."""
    ends = FOR_A_PROOF, *range(FOR_A_FINDING, len(run.samples) + 1)
    excesses = [
        GradientSamples(run.samples[:end][-WINDOW:], is_linear=run.is_linear).excess(*codecs)
        for end in ends
    ]
    first_finding = next((i for i, one in enumerate(excesses) if i and one > LIMIT), None)
    was_used = any(one < PROOF for one in excesses[:first_finding])
    word = "refused" if not was_used else "used" if first_finding is None else "left"
    return f"{word}, {max(excesses[1:]):.2f}"


def cells(kind: Callable[[], Job]) -> list[str]:
    """Return for each all-reduce its loss as a multiple of the exact one's, and its verdict."""
    torch.set_num_threads(1)
    exact, found = geometric_mean(train(kind, None, seed).loss for seed in SEEDS), []
    for codecs in CODECS.values():
        runs = [train(kind, codecs[0], seed) for seed in SEEDS]
        loss = geometric_mean(run.loss for run in runs)
        found.append(f"{loss / exact:.2f} ({verdict(runs[0], codecs)})")
    return [f"{exact:.2g}", *found]


def main() -> None:
    """Print a row for each job."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.error_check",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--tuned", action="store_true")
    kinds = TUNED if parser.parse_args().tuned else OTHERS
    print("job", "exact loss", *CODECS, sep=" | ")
    with ProcessPoolExecutor() as pool:
        for name, row in zip(kinds, pool.map(cells, kinds.values()), strict=True):
            print(name, *row, sep=" | ", flush=True)


if __name__ == "__main__":
    main()

"""One rank of ``benchmarks.kinds``: times the first steps of each case on its link.

Its argument is a JSON object with the cases, which share a library, and the file for their runs.
"""

from __future__ import annotations

import gc
import json
import sys
import time
from importlib import import_module
from itertools import groupby, pairwise
from typing import Any

import torch

from benchmarks.kinds.cases import LONG
from benchmarks.kinds.jobs import JOBS, Job
from benchmarks.papers.cases import Case, Run, store_run
from benchmarks.papers.entrants import ENTRANTS
from benchmarks.papers.program import RANK, SIZE, distributed, set_links
from benchmarks.papers.stretch import Stretch


def stretch_backward(job: Job) -> Stretch:
    """Let backward sleep for an equal time before the gradient of each matrix."""
    matrices: list[Any] = [weights for weights in job.parameters() if weights.dim() > 1]
    stretch = Stretch(len(matrices))
    for weights in matrices:
        weights.register_hook(lambda _: stretch.end_part())
    return stretch


def warm_up(job: Job) -> None:
    """Take a step alone, since PyTorch's first use of an operation can take a second."""
    job(*job.batch(job.rows, torch.Generator())).backward()
    job.optimizer().step()


def step_optimizer(job: Job, optimizer: Any) -> None:
    """Take the optimizer's step, with clipping as Horovod's manual has it."""
    if not (job.max_norm and hasattr(optimizer, "synchronize")):
        optimizer.step()
        return
    optimizer.synchronize()
    torch.nn.utils.clip_grad_norm_(job.parameters(), job.max_norm)
    with optimizer.skip_synchronize():
        optimizer.step()


def train(library: Any, case: Case) -> Run:
    """Take the first steps of a long run; return their exchanges and their seconds.

    The first step includes wrapping the optimizer.
    """
    warm_up(JOBS[case.task](RANK, SIZE))
    torch.manual_seed(case.seed)
    job = JOBS[case.task](RANK, SIZE)
    generator = torch.Generator().manual_seed(1_000 * case.seed + RANK)
    stretch, choices = stretch_backward(job), []

    set_links(library, case, case.megabits)
    clock = [time.perf_counter()]
    _, optimizer = distributed(library, case, job, job.optimizer())
    gossip: Any = getattr(optimizer, "gossip", None)
    for step in range(case.steps):
        optimizer.param_groups[0]["lr"] = job.rate * job.rate_factor((step + 0.5) / LONG)
        choices.append(f"{gossip.method}" if gossip else case.entrant)
        optimizer.zero_grad()
        stretch.begin_step(case.sleep)
        loss = job(*job.batch(job.rows, generator))
        stretch.end_part()
        loss.backward()
        step_optimizer(job, optimizer)
        clock.append(time.perf_counter())
    set_links(library, case, 0)
    if gossip:
        gossip.close()
    return {
        "choices": [(one, len([*steps])) for one, steps in groupby(choices)],
        "step_seconds": [round(end - start, 4) for start, end in pairwise(clock)],
    }


def main(cases: list[list[Any]], file: str, about: dict[str, str]) -> None:
    """Train each case, and append its run to the file."""
    library = import_module(ENTRANTS[cases[0][0]].library)
    library.init()
    torch.optim.SGD([torch.zeros(1)], 0.1)  # The first optimizer imports for seconds.
    gc.freeze()  # The collection after each run then skips the imported modules.
    for case in map(Case._make, cases):
        run = train(library, case)
        gc.collect()
        if RANK == 0:
            store_run(file, case, about, run)
            print(f"{case.task}, {case.entrant}: {run}", flush=True)
    library.barrier()
    library.shutdown()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))

"""One rank of ``benchmarks.kinds``: trains once for each case that is still missing.

Its argument is a JSON object with the cases, which share a library, and the file for their runs.
"""

from __future__ import annotations

import gc
import json
import sys
import time
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from importlib import import_module
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from benchmarks.kinds.cases import BARE_CODECS, KINDS, STEPS, is_missing, on_link
from benchmarks.kinds.jobs import JOBS, Job
from benchmarks.kinds.seconds import choices_by_step, name_of
from benchmarks.papers.cases import Case, Run, Runs, read_runs, store_run
from benchmarks.papers.entrants import AUTO_METHOD, BARE, ENTRANTS, REPLAYED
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


def train(library: Any, case: Case, runs: Runs) -> Run:
    """Train once; return rank 0's test loss, the options of each step, and the times.

    A timed run is the beginning of a whole run. Its first step includes wrapping the optimizer.
    """
    if case.is_timed:
        warm_up(JOBS[case.task](RANK, SIZE))
    torch.manual_seed(case.seed)
    job = JOBS[case.task](RANK, SIZE)
    generator = torch.Generator().manual_seed(1_000 * case.seed + RANK)
    length = STEPS if case.is_timed else case.steps
    stretch, optimizer = stretch_backward(job), job.optimizer()
    choices = []

    set_links(library, case, case.megabits)
    clock = [time.perf_counter()]
    if case.entrant == BARE:
        from benchmarks.kinds.bare import BareAllReduce  # Horovod's ranks import none of ours.

        codec = BARE_CODECS[choices_by_step(runs[on_link(AUTO_METHOD, case.task)])[-1]]
        optimizer.register_step_pre_hook(BareAllReduce(KINDS[case.task].weights, codec))
    else:
        _, optimizer = distributed(library, case, job, optimizer)
    gossip: Any = getattr(optimizer, "gossip", None)
    for step in range(case.steps):
        optimizer.param_groups[0]["lr"] = job.rate * job.rate_factor((step + 0.5) / length)
        choices.append(
            name_of(gossip._model.engine.tuner.state.present) if gossip else case.entrant
        )
        optimizer.zero_grad()
        stretch.begin_step(case.sleep)
        loss = job(*job.batch(job.rows, generator))
        stretch.end_part()
        loss.backward()
        step_optimizer(job, optimizer)
        clock.append(time.perf_counter())
    if gossip:
        library.average_parameters(job)
        gossip.close()
    merge = time.perf_counter() - clock[-1]
    set_links(library, case, 0)

    with torch.no_grad():
        test_loss = float(job.eval()(*job.test_batch())) if RANK == 0 else None
    run: Run = {"loss": test_loss, "choices": [(one, len([*n])) for one, n in groupby(choices)]}
    if case.is_timed:
        run["step_seconds"] = [round(end - start, 4) for start, end in pairwise(clock)]
        run["merge_seconds"] = round(merge, 4)
    return run


def replaying(runs: Runs, case: Case) -> AbstractContextManager[Any]:
    """Return a context in which a replayed run gets the choices of its kind's timed run."""
    if case.entrant != REPLAYED:
        return nullcontext()
    from benchmarks.kinds.replay import ReplayingTuner  # Horovod's ranks import none of ours.

    tuner = partial(ReplayingTuner, choices_by_step(runs[on_link(AUTO_METHOD, case.task)]))
    return mock.patch("gossip_hvd.adapter.engine_factory.Tuner", tuner)


def main(cases: list[list[Any]], file: str, about: dict[str, str]) -> None:
    """Train each case that is missing, and append its run to the file."""
    library = import_module(ENTRANTS[cases[0][0]].library)
    library.init()
    torch.optim.SGD([torch.zeros(1)], 0.1)  # The first optimizer imports for seconds.
    gc.freeze()  # The collection after each run then skips the imported modules.
    for case in map(Case._make, cases):
        runs = read_runs(Path(file))
        if not is_missing(runs, case):
            continue
        began = time.perf_counter()
        with replaying(runs, case):
            run = train(library, case, runs)
        gc.collect()
        library.barrier()
        if RANK == 0:
            store_run(file, case, about, run)
            print(
                f"{case.task}, {case.entrant}, seed {case.seed}: loss {run['loss']:.4g} in "
                f"{time.perf_counter() - began:.1f} s; steps: {run['choices']}",
                flush=True,
            )
        library.barrier()
    library.shutdown()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))

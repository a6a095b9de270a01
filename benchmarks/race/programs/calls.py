"""One rank of ``benchmarks.calls``: times one row of an interface in each turn."""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import time
from collections.abc import Iterable
from functools import partial
from importlib import import_module
from itertools import chain
from pathlib import Path
from statistics import median

from benchmarks.calls import Row
from benchmarks.race.turns import await_turn

parser = argparse.ArgumentParser(allow_abbrev=False)
parser.add_argument("--interface")
parser.add_argument("--library", choices=("horovod", "gossip_hvd"))
parser.add_argument("--matching", type=re.compile)
parser.add_argument("--turns", type=Path)
parser.add_argument("--out", type=Path)
given, _ = parser.parse_known_args()

RANK, SIZE = (
    int(os.environ.get(f"OMPI_COMM_WORLD_{name}") or os.environ[f"PMI_{name}"])
    for name in ("RANK", "SIZE")
)
CYCLE = 1e-3
OPTIONS = {"method": None} if given.library == "gossip_hvd" else {}


def rows_of_pytorch() -> Iterable[Row]:
    """Start Horovod's interface for PyTorch, and return its rows."""
    hvd, rows = map(import_module, (f"{given.library}.torch", "benchmarks.calls.torch_rows"))
    hvd.init()
    return chain(rows.calls(hvd), rows.broadcasts(hvd), rows.steps(hvd, OPTIONS))


def rows_of_ddp() -> Iterable[Row]:
    """Start as torchrun does, and return the rows of a DDP script; MPI only starts the ranks."""
    import_module("torch.distributed").init_process_group("gloo", rank=RANK, world_size=SIZE)
    attach = None
    if OPTIONS:
        import_module("gossip_hvd.anywhere.ddp.torchrun").start(None, None)
        attach = partial(import_module("gossip_hvd.torch.ddp").attach, **OPTIONS)
    return import_module("benchmarks.calls.torch_rows").ddp_steps(attach)


def rows_of_tensorflow() -> Iterable[Row]:
    """Start Horovod's interface for TensorFlow, and return its rows and those of Keras."""
    threads = import_module("tensorflow").config.threading
    threads.set_intra_op_parallelism_threads(1)
    threads.set_inter_op_parallelism_threads(4)
    hvd = import_module(f"{given.library}.tensorflow")
    rows = import_module("benchmarks.calls.tensorflow_rows")
    hvd.init()
    return chain(rows.calls(hvd), rows.tape_steps(hvd, OPTIONS), rows.fit_steps(hvd, OPTIONS))


def seconds_of(row: Row) -> float:
    """Return the median time of a row's calls; one more call first brings the ranks together.

    Each call begins at a random point of Horovod's cycle, as in a script that computes in between.
    Calls that follow each other at once would take whole cycles, whatever their own work is.
    """
    times, phases = [], random.Random(0)
    for _ in range(1 + row.repeats):
        time.sleep(phases.uniform(0, CYCLE))
        began = time.perf_counter()
        row.call()
        times.append(time.perf_counter() - began)
    return median(times[1:]) / row.steps


STARTS = {"pytorch": rows_of_pytorch, "ddp": rows_of_ddp, "tensorflow": rows_of_tensorflow}
timed = []
for one in STARTS[given.interface]():
    if given.matching.search(one.name):
        timed.append(one)
        for _ in range(one.warm_up):
            one.call()
results = {}
for one in timed:
    await_turn(given.turns, RANK)
    results[one.name] = seconds_of(one)
(given.out / f"{RANK}.json").write_text(json.dumps(results))
if given.interface == "ddp" and OPTIONS:
    import_module("gossip_hvd.torch.ddp").shutdown()
if given.interface == "ddp":
    os._exit(0)  # gloo's threads may abort a process whose interpreter shuts down.

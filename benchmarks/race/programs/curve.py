"""Measures many points of the curve in one launch of one library; rank 0 sets the links' rate."""

import argparse
import gc
import json
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from benchmarks.race.model import Rank, SleepingModel
from benchmarks.testbed import Testbed


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--library", choices=["alone", "gossip", "horovod", "ddp"])
    parser.add_argument("--runs", type=json.loads, help="see benchmarks.curve.points.Point.run")
    parser.add_argument("--checkout", help="take gossip_hvd from this folder")


me = Rank.parse(add_options)
library = me.arguments.library
torch.set_num_threads(1)
if me.arguments.checkout:
    sys.path.insert(0, me.arguments.checkout)
if library == "gossip":
    import gossip_hvd.torch as hvd

    hvd.init()

# Only now, since gossip_hvd makes its settings before MPI starts.
from mpi4py import MPI  # noqa: E402

world = MPI.COMM_WORLD.Dup()
if library == "horovod":
    import horovod.torch as hvd

    hvd.init()
elif library == "ddp":
    torch.distributed.init_process_group("gloo", rank=me.rank, world_size=me.size)


def set_rate(megabits: int) -> None:
    """Change all links; 0 for no limit."""
    world.Barrier()
    if not me.rank:
        bed = Testbed()
        for host in bed.hosts:
            bed.rate(host, f"{megabits}mbit" if megabits else None)
    world.Barrier()


def wrapped(model: torch.nn.Module, options: dict[str, Any]) -> tuple[Any, Any]:
    """The model and its optimizer, as the library trains them."""
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    if library == "ddp":
        return torch.nn.parallel.DistributedDataParallel(model, init_sync=False), optimizer
    if library == "alone":
        return model, optimizer
    if "compression" in options:
        options = {"compression": getattr(hvd.Compression, options["compression"])}
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)


def measured(run: dict[str, Any]) -> dict[str, float]:
    """Mean seconds of a step, of its call of the optimizer, and of the processor."""
    set_rate(run["megabits"])
    model = SleepingModel(run["nbytes"], run["compute"], run["layers"])
    model, optimizer = wrapped(model, run["options"])
    x, stepping = torch.zeros(1), []
    for step in range(-run["warm_up"], run["steps"]):
        if not step:
            begin, used = time.monotonic(), time.process_time()
        model(x).backward()
        stepping.append(seconds_of(optimizer.step))
        optimizer.zero_grad()
    sums = time.monotonic() - begin, sum(stepping[run["warm_up"] :]), time.process_time() - used
    if library == "gossip":
        set_rate(0)
        optimizer.gossip.drain()
    return {n: s / run["steps"] for n, s in zip(("step", "optimizer", "cpu"), sums, strict=True)}


def seconds_of(call: Callable[[], object]) -> float:
    begin = time.monotonic()
    call()
    return time.monotonic() - begin


def least_work(nbytes: int) -> dict[str, float]:
    """Seconds of one MPI exchange of a model on links without a limit, and of one pass over it."""
    local = me.arguments.ranks_per_host
    mine, theirs = np.ones((2, nbytes // 4 // local), np.float32)
    to, source = (me.rank + local) % me.size, (me.rank - local) % me.size
    calls = {
        "exchange": lambda: world.Sendrecv(mine, to, 0, theirs, source),
        "mixing": lambda: np.add(mine, theirs, out=mine),
    }
    set_rate(0)
    times = np.median([[seconds_of(call) for call in calls.values()] for _ in range(15)], axis=0)
    return dict(zip(calls, times.tolist(), strict=True))


results = []
for one in me.arguments.runs:
    results.append(measured(one) | (least_work(one["nbytes"]) if library == "alone" else {}))
    gc.collect()
me.save({"results": results})
if library == "ddp":
    torch.distributed.destroy_process_group()
elif library != "alone":
    hvd.shutdown()

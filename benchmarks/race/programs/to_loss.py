"""Times several entrants of one library, which really train; see benchmarks/to_loss."""

import argparse
import gc
import json
import math
import socket
import string
import time
from contextlib import ExitStack
from typing import Any

import numpy as np
import torch
from torch.nn.functional import cross_entropy

from benchmarks.race.ddp_hooks import data_parallel
from benchmarks.race.model import Rank, link_bytes
from benchmarks.testbed import Testbed
from benchmarks.to_loss.situations import BATCH, BETAS, CONTEXT, LAYERS, WIDTH
from gossip_hvd.analysis.simulation.problems.library import CHARACTERS, library_samples
from gossip_hvd.torch.problems.transformer import Transformer


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--library", choices=["gossip", "horovod", "ddp", "torchft"])
    parser.add_argument("--entrants", type=json.loads, help="options and period, by name")
    parser.add_argument("--rate", help="of the links, which are already limited")
    parser.add_argument("--repeats", type=int)
    parser.add_argument("--seconds", type=float, help="of a repeat, at least")


me = Rank.parse(add_options)
arguments, library = me.arguments, me.arguments.library
torch.set_num_threads(1)
bed = Testbed(name=socket.gethostname().rstrip(string.digits))
has_sites = bool(bed.sites)
if library == "gossip":
    import gossip_hvd.torch as hvd

    hvd.init(sites=bed.declaration)

# Only now, since gossip_hvd makes its settings before MPI starts.
from mpi4py import MPI  # noqa: E402

world, at_the_end = MPI.COMM_WORLD.Dup(), ExitStack()
samples = library_samples(CONTEXT)
texts, labels = torch.tensor(samples.inputs), torch.tensor(samples.labels).long()


def limit(rate: str | None) -> None:
    world.Barrier()
    if not me.rank:
        for site in range(len(bed.sites)):
            bed.uplink_rate(site, rate)
        for host in () if has_sites else bed.hosts:
            bed.rate(host, rate)
    world.Barrier()


def wrapped(options: dict[str, Any] | None) -> tuple[Any, Any]:
    """A model and its optimizer; without options each rank trains alone."""
    torch.manual_seed(0)  # So no broadcast is needed.
    model = Transformer(CHARACTERS, CONTEXT, width=WIDTH, layers=LAYERS)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3, BETAS)
    if options is None:
        return model, optimizer
    if library == "ddp":
        return data_parallel(model, **options), optimizer
    if library == "torchft":
        from benchmarks.race.diloco import diloco

        diloco(at_the_end, me.rank, me.size, model, optimizer, **options)
        at_the_end.callback(world.Barrier)
        return model, optimizer
    if "compression" in options:
        options = {"compression": getattr(hvd.Compression, options["compression"])}
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)


def measured(options: dict[str, Any] | None, period: int = 1) -> dict[str, Any]:
    """For each repeat, the seconds of each step and the bytes that have left during it."""
    (model, optimizer), random = wrapped(options), torch.Generator().manual_seed(me.rank)

    def now() -> tuple[float, int]:
        return time.monotonic(), link_bytes()[1]

    def step() -> tuple[float, int]:
        chosen = torch.randint(len(texts), (BATCH // me.size,), generator=random)
        optimizer.zero_grad()
        cross_entropy(model(texts[chosen]), labels[chosen].flatten()).backward()
        optimizer.step()
        return now()

    # PowerSGD's two steps in float32 are not charged, nor the period in which torchft connects.
    if free := period if library == "torchft" else 2 * ("rank" in (options or {})):
        limit(None)
        for _ in range(free):
            step()
        limit(arguments.rate)
    world.Barrier()
    warm: list[float] = []
    while sum(warm) < arguments.seconds / 2:
        begin = time.monotonic()
        warm.append(world.allreduce(step()[0] - begin, MPI.MAX))
    count = max(2, period * math.ceil(arguments.seconds / np.median(warm) / period))
    before = bed.uplink_bytes() if has_sites and not me.rank else None
    marks = [now(), *(step() for _ in range(arguments.repeats * count))]
    found = np.diff(marks, axis=0).reshape(arguments.repeats, count, 2)
    result = {"seconds": found[..., 0].tolist(), "bytes": found[..., 1].tolist()}
    if before:
        result["uplink"] = np.subtract(bed.uplink_bytes(), before).max() / found[..., 0].size
    if library == "gossip":
        optimizer.gossip.drain()
    return result


# A step alone is timed before Horovod's thread polls.
results = {name: measured(None) for name, one in arguments.entrants.items() if one is None}
if library == "horovod":
    import horovod.torch as hvd

    hvd.init()
elif library == "ddp":
    torch.distributed.init_process_group("gloo", rank=me.rank, world_size=me.size)
for name, one in arguments.entrants.items():
    if one is not None:
        results[name] = measured(*one)
        gc.collect()
me.save({"results": results})
if library == "ddp":
    torch.distributed.destroy_process_group()
elif library == "torchft":
    at_the_end.close()
else:
    hvd.shutdown()

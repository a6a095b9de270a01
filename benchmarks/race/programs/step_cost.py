"""Times the steps of one library for ``benchmarks.step_cost``, one block in each turn."""

import argparse
import importlib
import json
import os
import time
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from benchmarks.gossiping import gossiping
from benchmarks.race.model import Rank
from benchmarks.race.thin_models import ThinBert, ThinResNet
from benchmarks.race.turns import await_turn

BLOCK = 6
"""Steps that are timed together: a period of Gossip-PGA. The machine's speed changes within
seconds, so many short turns are more precise than a few long ones."""


def add_options(parser: argparse.ArgumentParser) -> None:
    libraries = "horovod", "gossip", "alone", "ddp", "attach"
    parser.add_argument("--library", choices=libraries)
    parser.add_argument("--options", type=json.loads, help="of the library, as JSON")
    parser.add_argument("--kind", choices=("resnet", "bert"))
    parser.add_argument("--width", type=int)
    parser.add_argument("--blocks", type=int)
    parser.add_argument("--turns", type=Path, help="see benchmarks.race.turns")


def bind_to_cores_of(node: int) -> None:
    """Give each of the two nodes its own half of the cores, as separate machines would have."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cores[node::2] or cores)


me = Rank.parse(add_options)
bind_to_cores_of(2 * me.rank // me.size)
library = me.arguments.library
uses_horovod = library in ("horovod", "gossip")
torch.set_num_threads(1)
torch.backends.mkldnn.set_flags(False)  # type: ignore[no-untyped-call]  # slow for tiny images
if uses_horovod:
    hvd = importlib.import_module("horovod.torch" if library == "horovod" else "gossip_hvd.torch")
    hvd.init()
else:
    torch.distributed.init_process_group("gloo", rank=me.rank, world_size=me.size)
if library == "attach":  # As under torchrun; MPI only starts the ranks.
    from gossip_hvd.anywhere.ddp import torchrun
    from gossip_hvd.torch import ddp

    torchrun.start(None, None)


def step_of(kind: str, width: int, options: dict[str, Any]) -> Callable[[], None]:
    """Make a model, and return the function that trains it for one step."""
    torch.manual_seed(0)
    model = ThinResNet(width) if kind == "resnet" else ThinBert(width)
    network: torch.nn.Module = model
    optimizer: Any = model.optimizer()
    if library in ("gossip", "attach"):
        options = gossiping(options)
    if uses_horovod:
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    elif library != "alone":
        network = DistributedDataParallel(model, broadcast_buffers=False)
    if library == "attach":
        ddp.attach(network, optimizer, **options)
    synchronizes = model.clip and uses_horovod

    def step() -> None:
        optimizer.zero_grad()
        network(*model.batch).backward()
        if synchronizes:
            optimizer.synchronize()
        if model.clip:
            torch.nn.utils.clip_grad_norm_(model.parameters(), model.clip)
        with optimizer.skip_synchronize() if synchronizes else nullcontext():
            optimizer.step()

    return step


def mean_seconds(step: Callable[[], None], count: int) -> float:
    step()  # The ranks meet, and the caches fill.
    began = time.perf_counter()
    for _ in range(count):
        step()
    return (time.perf_counter() - began) / count


def measure(given: argparse.Namespace) -> list[float]:
    """Return the mean step in each block."""
    step = step_of(given.kind, given.width, given.options)
    mean_seconds(step, given.warm_up)  # gossip_hvd compares the ranks in many of its first steps.
    found = []
    for _ in range(given.blocks):
        await_turn(given.turns, me.rank)
        found.append(mean_seconds(step, BLOCK))
    await_turn(given.turns, me.rank)
    return found


me.save({"seconds": measure(me.arguments)})
if library == "attach":
    ddp.shutdown()
if uses_horovod:
    hvd.shutdown()
else:
    torch.distributed.destroy_process_group()

"""Measures many points of the curve in one launch of one library; rank 0 sets the links."""

import argparse
import gc
import inspect
import json
import os
import socket
import string
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.gossiping import gossiping
from benchmarks.race.contenders import TUNED
from benchmarks.race.ddp_hooks import data_parallel
from benchmarks.race.model import Rank, SleepingModel
from benchmarks.race.real_models import RealModel
from benchmarks.race.streams import FEWEST, Streams
from benchmarks.race.turns import await_turn
from benchmarks.testbed import Testbed

BASELINES = ("horovod", "horovod-tuned", "horovod-parallel", "ddp", "ddp-parallel")


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--library",
        choices=["alone", "tcp", "bare", "gossip", "elastic", "attach", *BASELINES],
    )
    parser.add_argument("--runs", type=json.loads, help="see benchmarks.curve.points.Point.run")
    parser.add_argument("--begin-with", type=json.loads, help="Mbit/s and ms of the first steps")
    parser.add_argument("--model", help="see benchmarks.race.real_models")
    parser.add_argument("--checkout", help="take gossip_hvd from this folder")
    parser.add_argument("--alternate", action="store_true", help="a block of each run in a turn")
    parser.add_argument("--turns", type=Path, help="see benchmarks.race.turns")


me = Rank.parse(add_options)
library = me.arguments.library
torch.set_num_threads(1)
if me.arguments.checkout:
    sys.path.insert(0, me.arguments.checkout)
    import gossip_hvd

    if not Path(gossip_hvd.__file__).is_relative_to(me.arguments.checkout):
        sys.exit(f"--checkout {me.arguments.checkout}: {gossip_hvd.__file__} was imported instead.")
if library.endswith("-parallel"):  # Not at the top, since --checkout may name another gossip_hvd.
    from gossip_hvd.transport.mpi.tuning import CONNECTIONS
if library == "ddp-parallel":  # Gloo opens a connection for each name.
    library, names = "ddp", [os.environ["GLOO_SOCKET_IFNAME"]] * CONNECTIONS
    os.environ["GLOO_SOCKET_IFNAME"] = ",".join(names)
if library == "horovod-parallel":
    library = "horovod-tuned"
    for name in ("btl_tcp_links", "pml_ob1_max_send_per_range"):
        os.environ[f"OMPI_MCA_{name}"] = f"{CONNECTIONS}"
if library == "horovod-tuned":
    library, far = "horovod", me.arguments.runs[0]["round_trip"]
    # A small send buffer helps only without latency.
    os.environ.update({k: v for k, v in TUNED.items() if not (far and k.endswith("sndbuf"))})
ours = library in ("gossip", "elastic")
bed = Testbed(name=socket.gethostname().rstrip(string.digits))
has_sites = bool(me.arguments.runs[0]["sites"])
if ours:
    import gossip_hvd.torch as hvd

    declares = has_sites and "sites" in inspect.signature(hvd.init).parameters  # see --checkout
    hvd.init(**{"sites": bed.declaration} if declares else {})
    me.rank, me.size = hvd.rank(), hvd.size()  # MPI counts only one host if that is a job.

# Only now, since gossip_hvd makes its settings before MPI starts.
from mpi4py import MPI  # noqa: E402


def open_striped_connections(comm: MPI.Comm) -> None:
    """Let the lower rank of each pair open all its connections, by one large message.

    Open MPI can hang if both ends open them at once. With the baseline's settings, small messages
    would open only the first one.
    """
    message = np.zeros(CONNECTIONS << 20, np.uint8)
    for peer in range(comm.rank):
        comm.Recv(message, peer)
    for peer in range(comm.rank + 1, comm.size):
        comm.Send(message, peer)


if me.arguments.library == "horovod-parallel":
    open_striped_connections(MPI.COMM_WORLD)
world = MPI.COMM_WORLD.Dup()
if library == "horovod":
    import horovod.torch as hvd

    hvd.init()
elif library in ("ddp", "attach"):
    torch.distributed.init_process_group("gloo", rank=me.rank, world_size=me.size)
if library == "attach":  # As under torchrun; MPI only starts the ranks and sets the links.
    from gossip_hvd.anywhere.ddp import torchrun
    from gossip_hvd.torch import ddp

    torchrun.start(None, bed.declaration if has_sites else None)


barrier = hvd.barrier if library == "elastic" else world.Barrier


def change_links(megabits: int, round_trip: float | None = None) -> None:
    """Change all links, or all uplinks, on rank 0; 0 for no limit."""
    if me.rank:
        return
    rate = f"{megabits}mbit" if megabits else None
    for site in range(len(bed.sites)):
        bed.uplink_rate(site, rate)
    for host in () if has_sites else bed.hosts:
        bed.rate(host, rate)
        if round_trip is not None:
            bed.latency(host, round_trip / 2)


def set_links(megabits: int, round_trip: float | None = None) -> None:
    barrier()
    change_links(megabits, round_trip)
    barrier()


def wrapped(model: torch.nn.Module, run: dict[str, Any]) -> tuple[Any, Any]:
    """The model and its optimizer, as the library trains them."""
    optimizer, options = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9), run["options"]
    if library == "bare":
        from benchmarks.race.bare import BareGossip  # It imports gossip_hvd; see --checkout.

        fewest = FEWEST if run["round_trip"] else 1
        return model, BareGossip(
            optimizer, Streams(world, me.arguments.ranks_per_host, run, fewest)
        )
    if library == "ddp":
        return data_parallel(model, **options), optimizer
    if library == "alone":
        return model, optimizer
    if options.get("recipe") == "decentralized":
        options = decentralized()
    if library != "horovod":
        options = gossiping(options)
    if library == "attach":
        ddp.attach(model := data_parallel(model), optimizer, **options)
        return model, optimizer
    if "compression" in options:
        options = {"compression": getattr(hvd.Compression, options["compression"])}
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)


def decentralized() -> dict[str, Any]:
    """The options of that recipe, with one step of all-reduce in place of its first phase."""
    from gossip_hvd.methods import Schedule
    from gossip_hvd.methods.recipes import RECIPES

    recipe: Any = RECIPES["decentralized"]
    phases = dict(enumerate(recipe.method.methods.values()))
    return {"method": Schedule(phases), "wire_dtype": recipe.wire_dtype}


def one_step(run: dict[str, Any]) -> tuple[Callable[[], float], Callable[[], object]]:
    """What takes a step and returns the seconds that count for the optimizer; what ends a run."""
    if library == "tcp":
        streams = Streams(world, me.arguments.ranks_per_host, run)
        return streams.exchange, streams.close
    size, real = (run["nbytes"], run["compute"], run["layers"]), me.arguments.model
    plain = RealModel(real, me.rank) if real else SleepingModel(*size)
    model, optimizer = wrapped(plain, run)

    def train() -> float:
        model(torch.zeros(1)).backward()
        seconds = seconds_of(optimizer.step)
        optimizer.zero_grad()
        return seconds

    def broadcast() -> float:
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
        return seconds_of(barrier)  # The root is done before its data have arrived.

    def average() -> float:
        for parameter in model.parameters():
            parameter.data.fill_(me.rank)  # Equal weights may not be sent.
        if ours:
            hvd.average_parameters(model)
        else:
            hvd.grouped_allreduce_([parameter.data for parameter in model.parameters()])
        assert all(one[-1, -1] == (me.size - 1) / 2 for one in model.parameters())
        return seconds_of(barrier)

    step = {None: train, "broadcast": broadcast, "average": average}[run["operation"]]
    # This also keeps the optimizer alive, without which its parameters would not be gossiped.
    return step, lambda: (ours or library == "attach") and optimizer.gossip.drain()


def wait_for_turn() -> None:
    if me.arguments.turns:
        await_turn(me.arguments.turns, me.rank)
        barrier()


def measured(run: dict[str, Any], *, waits: bool = True) -> Iterator[dict[str, float]]:
    """For each block of steps: mean seconds of a step, of the optimizer and of the processor.

    With sites, rank 0 adds the bytes of a step on the busiest uplink, in its busier direction.
    """
    first, next_block = me.arguments.begin_with, wait_for_turn if waits else barrier
    next_block()
    set_links(*first or [run["megabits"]])
    step, finish = one_step(run)

    def timed() -> tuple[float, float]:
        begin, part = time.monotonic(), step()
        return part if library == "tcp" else time.monotonic() - begin, part

    worst = max(timed() for _ in range(run["warm_up"]))[0]
    if first:
        change_links(run["megabits"], run["round_trip"])
    for _ in range(run["blocks"]):
        if me.arguments.turns:
            next_block()
        if me.arguments.turns and (0 < run["compute"] < 0.5 or run["round_trip"]):
            step()  # Caches and TCP's windows are cold, which shows in short steps and far away.
        # The counters are read during the forward pass, which does not wait for them.
        before = reader.submit(bed.uplink_bytes) if has_sites and not me.rank else None
        used = time.process_time()
        times = [timed() for _ in range(run["steps"])]
        cpu = (time.process_time() - used) / run["steps"]
        whole, optimizer = np.mean(times, axis=0).tolist()
        worst = max(worst, max(times)[0])
        block = {"step": whole, "optimizer": optimizer, "cpu": cpu, "worst": worst}
        if before:
            moved = np.subtract(bed.uplink_bytes(), before.result())
            block["uplink"] = float(moved.max()) / run["steps"]
        yield block
    set_links(0)
    finish()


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
    set_links(0)
    times = np.median([[seconds_of(call) for call in calls.values()] for _ in range(7)], axis=0)
    return dict(zip(calls, times.tolist(), strict=True))


def one_after_another(run: dict[str, Any]) -> list[dict[str, float]]:
    found, more = list(measured(run)), least_work(run["nbytes"]) if library == "alone" else {}
    gc.collect()
    return [block | more for block in found]


with ThreadPoolExecutor(1) as reader:
    if me.arguments.alternate:
        runs = [measured(run, waits=not n) for n, run in enumerate(me.arguments.runs)]
        results = [list(blocks) for blocks in zip(*zip(*runs, strict=True), strict=True)]
    else:
        results = [one_after_another(run) for run in me.arguments.runs]
me.save({"results": results})
if library == "attach":
    ddp.shutdown()
if library in ("ddp", "attach"):
    torch.distributed.destroy_process_group()
elif library not in ("alone", "tcp", "bare"):
    hvd.shutdown()

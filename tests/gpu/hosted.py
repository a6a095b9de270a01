"""A rank that ``hosts.py`` has started: it poses as a machine with a GPU, and serves its rows."""

from __future__ import annotations

import faulthandler
import gc
import importlib
import json
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from gpu.hosts import HOROVOD

CUDA = torch.cuda.is_available()
DEVICE = torch.device("cuda:0" if CUDA else "cpu")

PAPERS = {
    name + suffix: {"method": name, **timing}
    for name in ("crossover", "gossip_pga", "gossip_aga", "gossipgrad", "sgp", "gossip")
    for suffix, timing in (("", {}), ("-delayed", {"timing": "delayed"}))
} | {"local_sgd": {"method": "local_sgd"}}
"""The methods of the three papers, and their baselines."""

GOSSIP = {
    **PAPERS,
    "crossover4": {"method": "crossover", "wire_dtype": "int4"},
    "crossover4-delayed": {"method": "crossover", "wire_dtype": "int4", "timing": "delayed"},
}

EXCHANGES = {
    "plain": None,
    "default": {},
    "exact": {"method": "allreduce"},
    "bits4": {"method": "quantized_allreduce", "bits": 4},
    "levels5": {"method": "quantized_allreduce", "levels": 5},
    **GOSSIP,
}
"""The options of this library by name; None for Horovod or DDP without it."""


class World:
    """This rank among the others.

    Attributes:
        options: one of ``EXCHANGES``.
        hvd: Horovod's module or this library's; None under DDP.
    """

    def __init__(self, api: str, exchange: str) -> None:
        self.options, self.hvd = EXCHANGES[exchange], None
        ours = self.options is not None
        _pose_as_a_machine(tells_the_library=ours)
        if api == HOROVOD:
            self.hvd = importlib.import_module("gossip_hvd.torch" if ours else "horovod.torch")
            self.hvd.init()
            self.rank, self.size = self.hvd.rank(), self.hvd.size()
        else:
            dist.init_process_group("nccl" if CUDA else "gloo")
            self._gloo = dist.new_group(backend="gloo")
            self.rank, self.size = dist.get_rank(), dist.get_world_size()
        if not ours:  # If NCCL cannot connect, that then costs one launch, and not one a row.
            (self.hvd.allreduce if self.hvd else dist.all_reduce)(torch.ones(1, device=DEVICE))

    def gather(self, value: Any) -> list[Any]:
        """The values of all ranks; it also serves as a barrier."""
        if self.hvd:
            return self.hvd.allgather_object(value)
        values = [None] * self.size
        dist.all_gather_object(values, value, self._gloo)
        return values

    def close(self) -> None:
        if self.hvd:
            self.hvd.shutdown()
            return
        if self.options is not None:
            importlib.import_module("gossip_hvd.torch.ddp").shutdown()
        dist.destroy_process_group()


def _pose_as_a_machine(*, tells_the_library: bool) -> None:
    """Let NCCL and this library take the first GPU for one that no other rank has.

    NCCL refuses two ranks on one GPU unless it finds them on different hosts. The library does not
    know of that, and would not offer the host library's collectives to nodes that share a GPU.
    """
    names = "RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK"
    rank = next(int(os.environ[name]) for name in names if name in os.environ)
    os.environ["NCCL_HOSTID"] = f"host{rank}"
    if CUDA:
        torch.cuda.set_device(DEVICE)
    if tells_the_library:
        from gossip_hvd.torch.core.device import cuda

        name_of = cuda.name_of
        cuda.name_of = lambda device: (name := name_of(device)) and f"{name} of host {rank}"


def chose_gossip(gossip: Any) -> bool:
    return bool(gossip.choice and gossip.choice.gossips)


def serve(row: Callable[[World, str, dict], dict]) -> None:
    """Call ``row`` with each name and the settings; rank 0 hands in what it returns."""
    folder = Path(sys.argv[1])
    order = json.loads((folder / "order.json").read_text(encoding="utf-8"))
    settings = order["settings"]

    def hand_in(number: int, result: dict) -> None:
        world.gather(None)  # A row counts only if all ranks have finished it.
        if world.rank == 0:
            (written := folder / "new").write_text(json.dumps(result), encoding="utf-8")
            written.replace(folder / f"{number}.json")

    try:
        world = World(order["api"], settings["exchange"])
        hand_in(0, {})
        gc.freeze()
        for number, name in enumerate(order["names"], 1):
            gc.collect()  # Or a forked worker, or a capture, might free an earlier row's memory.
            with _within(order["limit"], folder):
                hand_in(number, row(world, name, settings))
        world.close()
    except Exception as error:
        traceback.print_exc()
        _fail(folder, f"{type(error).__name__}: {error}")


@contextmanager
def _within(seconds: float, folder: Path) -> Iterator[None]:
    def give_up() -> None:
        faulthandler.dump_traceback()
        _fail(folder, f"no end after {seconds:.0f} s")

    timer = threading.Timer(seconds, give_up)
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _fail(folder: Path, reason: str) -> NoReturn:
    """End at once, since an orderly shutdown would wait for the other ranks."""
    with (folder / "errors.txt").open("a", encoding="utf-8") as file:
        print(" ".join(reason.split())[:400], file=file)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(1)

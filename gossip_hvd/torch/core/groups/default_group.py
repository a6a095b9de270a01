"""``torch.distributed`` for an MPI job: torchrun's variables, and a gloo or NCCL group.

Other libraries get the real ``torch.distributed``, with a store at an address of rank 0 that all
hosts reach. gloo and NCCL cannot lose a rank, so ``fault_tolerant.py`` serves jobs that may,
and hosts that reach no such address.
"""

from __future__ import annotations

import socket
import sys
import weakref
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from datetime import timedelta
from functools import cache, wraps
from os import environ
from typing import Any

import torch

from gossip_hvd import messages
from gossip_hvd.advice import name_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.context import Session
from gossip_hvd.job.environment import variables
from gossip_hvd.job.rendezvous import WHAT, Route, find_route
from gossip_hvd.settings import setting
from gossip_hvd.torch.core.device import cuda

dist: Any = torch.distributed  # Its names and signatures differ between versions.

_exported = ExitStack()
_made: weakref.WeakSet[Any] = weakref.WeakSet()
"""The default group, if it was made here."""
_stores: list[Any] = []
"""Outlives its group: when rank 0 has destroyed that, others may still make a subgroup."""


def init_process_group(on_resize: Callable[[], None] | None = None) -> None:
    """Give ``torch.distributed`` a default group of all ranks, unless it has one; all must call.

    It uses gloo, and NCCL for CUDA tensors if every rank has its own GPU. No address or port is
    needed. A group that the program initializes later replaces this one. Neither backend survives
    a lost node, so a fault-tolerant job gets a group that runs on the job's own operations.

    So does a job whose hosts cannot connect to rank 0. The collectives of such a group block. It
    refuses ``send``, ``recv``, bitwise reductions, background threads and, before PyTorch 2.13,
    subgroups. Its rank and size follow the job, but data loaders keep their shards until you
    rebuild them.

    Args:
        on_resize: called when a collective finds that nodes were lost or have joined.

    Raises:
        ConfigError: if the program's own group counts the ranks differently.
    """
    current = session.current()
    place = current.world.rank, current.world.size
    # Before the group: NCCL may bind it to that GPU. Without a group Accelerate would make one.
    if current.world.size > 1:
        _export(current, {"LOCAL_RANK": current.world.local_rank})
    if not dist.is_initialized():
        hook = sys.excepthook  # PyTorch wraps it to print the rank, which ours does already.
        _start(current)
        sys.excepthook = hook
        _made.add(dist.group.WORLD)
        _allow_replacement()
        current.closers["torch.distributed"] = _destroy
    elif (dist.get_rank(), dist.get_world_size()) != place:
        raise ConfigError(
            f"torch.distributed counts this process as rank {dist.get_rank()} of "
            f"{dist.get_world_size()}, and the job as rank {place[0]} of {place[1]}: metrics and "
            "samplers would use the wrong ranks. Give init_process_group "
            f"rank={name_of('hvd.rank')}() and world_size={name_of('hvd.size')}(), or leave that "
            "call out."
        )
    if on_resize is not None and hasattr(dist.group.WORLD, "resize_hooks"):
        dist.group.WORLD.resize_hooks["program"] = on_resize


def export_ranks(current: Session) -> None:
    """Set torchrun's variables until ``shutdown``; data loaders and their workers read them."""
    world = current.world
    values = {"RANK": world.rank, "WORLD_SIZE": world.size, "LOCAL_WORLD_SIZE": world.local_size}
    if world.size > 1:
        _export(current, values)


def _export(current: Session, values: Mapping[str, object]) -> None:
    _exported.enter_context(variables({name: f"{value}" for name, value in values.items()}))
    current.closers["torchrun's variables"] = _exported.close


def _start(current: Session) -> None:
    # gloo survives no lost node, and crosses neither NAT nor a firewall.
    world = current.world
    on_sockets = current.own_job or current.arguments["on_node_loss"] == "continue"
    if on_sockets or (route := find_route(world)) is None:
        from gossip_hvd.torch.core.groups import fault_tolerant  # It needs Horovod.

        if not on_sockets:
            messages.warn(
                "process group over MPI",
                "not all hosts can connect to rank 0, so torch.distributed runs over MPI, with "
                "blocking collectives only. Open the firewall, or set GLOO_SOCKET_IFNAME.",
                where="rank_0",
            )
        fault_tolerant.start()
        # On several hosts Accelerate insists on an address, also if there is a group.
        _export(current, {"MASTER_ADDR": environ.get("MASTER_ADDR", "localhost")})
        return
    found = dict(zip(("MASTER_ADDR", "MASTER_PORT", "GLOO_SOCKET_IFNAME"), route, strict=True))
    _export(
        current, {name: value for name, value in found.items() if value and name not in environ}
    )
    # PyTorch has one limit for all collectives, and a barrier may wait for a download.
    timeout = timedelta(seconds=min(setting("SHUTDOWN_TIMEOUT"), 1e8))
    _stores[:] = [_store(current, route, timeout)]
    place = {"rank": world.rank, "world_size": world.size}
    dist.init_process_group(_backend(current), store=_stores[0], timeout=timeout, **place)


def _store(current: Session, route: Route, timeout: timedelta) -> Any:
    """The key-value store in which the ranks of a group find each other; rank 0 serves it."""
    store = None
    if not current.world.rank:
        port, bound = 0, {}
        if torch.__version__ >= "2.1":  # Older versions listen on all addresses.
            listener = socket.create_server((route.address, 0), backlog=socket.SOMAXCONN)
            port, bound = listener.getsockname()[1], {"master_listen_fd": listener.detach()}
        store = dist.TCPStore(route.address, port, is_master=True, timeout=timeout, **bound)
    port = gather_values(current.world, store and store.port, WHAT)[0]
    return store or dist.TCPStore(route.address, port, timeout=timeout)


def _backend(current: Session) -> str | None:
    """NCCL refuses ranks that share a GPU; gloo takes CUDA tensors too."""
    world, gpus = current.world, torch.cuda.device_count() if dist.is_nccl_available() else 0
    if not all(gather_values(world, gpus >= world.local_size, WHAT)):
        # A launcher may show each rank only its own GPU. Asking for the name initializes CUDA.
        mine = cuda.name_of(torch.device("cuda", world.local_rank % gpus)) if gpus else ""
        if len({*gather_values(world, mine, WHAT)} - {""}) < world.size:
            return "gloo"
    return "cpu:gloo,cuda:nccl" if torch.__version__ >= "2.1" else None


@cache
def _allow_replacement() -> None:
    """PyTorch refuses a second default group, and the program cannot know of ours."""
    original = dist.init_process_group

    @wraps(original)
    def replacing_ours(*args: Any, **kwargs: Any) -> None:
        _destroy()
        original(*args, **kwargs)

    dist.init_process_group = replacing_ours


def _destroy() -> None:
    """Destroy the default group if it was made here; ranks that wait in it get an error."""
    if dist.is_initialized() and dist.group.WORLD in _made:
        dist.destroy_process_group()

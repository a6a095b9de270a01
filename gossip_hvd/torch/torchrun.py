"""Starts a job from ``torch.distributed``: sockets between ranks, gloo or NCCL inside a node."""

# ruff: noqa: D102 - the names and the meaning are Horovod's
from __future__ import annotations

import logging
import multiprocessing
import os
import secrets
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch

from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.children import in_child
from gossip_hvd.job import session
from gossip_hvd.settings import setting
from gossip_hvd.topology.sites import Sites
from gossip_hvd.torch.operations import compat
from gossip_hvd.transport import interfaces
from gossip_hvd.transport.sockets.communicator import Network
from gossip_hvd.transport.sockets.connect import MAX_BULK_STREAMS, connect_all, listen

dist: Any = torch.distributed  # Its names and signatures differ between versions.

CONNECTING = 120.0
"""Seconds in which ranks that have exchanged their addresses must reach each other."""

LOOPBACK = ("127.", "::1")


def start(node_size: int | None, sites: Sites | None) -> None:
    """Start the session; all ranks of the default process group must call."""
    if not dist.is_initialized():
        raise ConfigError(
            "call torch.distributed.init_process_group first, and start the program by torchrun."
        )
    if setting("ON_NODE_LOSS") != "abort" or setting("SCOPE") != "node":
        raise ConfigError(
            "under torchrun, GOSSIP_HVD_ON_NODE_LOSS and GOSSIP_HVD_SCOPE keep their defaults. "
            "After a failure, resume from a checkpoint with torchrun --max-restarts."
        )
    backend: Any = Backend()
    session.init("torch", backend, node_size=node_size, sites=sites, network=_connect)
    if multiprocessing.parent_process():
        threading._register_atexit(_end_worker)  # type: ignore[attr-defined]
    store = dist.distributed_c10d._get_default_store()
    for _ in range(2):  # The group's prefixes; older versions have a third, for each attempt.
        store = getattr(store, "underlying_store", None)
    shared = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    restarts = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    if restarts and shared and isinstance(store, dist.TCPStore):
        warn(
            "after a restart this torchrun keeps the addresses of the old ranks, so connecting may "
            "fail. Start it with TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1, and with --standalone or "
            "--rdzv-backend c10d."
        )


def warn(text: str) -> None:
    """Of something that all ranks have in common; rank 0 prints it."""
    if not session.number("rank"):
        logging.getLogger("gossip_hvd").warning("gossip_hvd: %s", text)


def _end_worker() -> None:
    """End a rank of ``mp.spawn``, which calls no excepthook, and after a fork no exit handlers."""
    if in_child() or not session.is_initialized():
        return
    # Only the frame of ``Process._bootstrap`` knows whether the function has raised.
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    if any(one.f_locals.get("exitcode") == 1 for one in frames):
        with suppress(Exception):
            sys.stdout.flush()
        os._exit(1)  # The parent shows the traceback only when this process has ended.
    if multiprocessing.get_start_method() != "spawn":
        session.shutdown()


def _connect() -> Network:
    """Tell all ranks where this one listens, and connect with them."""
    rank, size = dist.get_rank(), dist.get_world_size()
    # NCCL would need the rank's GPU, which the program need not have chosen.
    group = None if "gloo" in dist.get_backend() else dist.new_group(backend="gloo")

    def gathered(mine: object) -> list[Any]:
        every = [None] * size
        dist.all_gather_object(every, mine, group)
        return every

    master = os.environ.get("MASTER_ADDR") or socket.gethostname()
    hosts = gathered((_own_address(master), socket.gethostname(), os.environ.get("GROUP_RANK")))
    if all(host[0].startswith(LOOPBACK) for host in hosts) or len(set(hosts)) == 1:
        names = ["127.0.0.1"] * size
        listener = socket.create_server((names[0], 0), backlog=MAX_BULK_STREAMS)
    else:  # On the master's machine its name may stand for the loopback interface.
        names = [master if host[0].startswith(LOOPBACK) else host[0] for host in hosts]
        listener = listen(rank, (master, 0))
    ports, secret = zip(*gathered((listener.getsockname()[1], secrets.randbits(62))), strict=True)
    links = connect_all(rank, [*zip(names, ports, strict=True)], secret[0], CONNECTING, listener)
    return Network(links, hosts.index(hosts[rank]))


def _own_address(master: str) -> str:
    """That of gloo's interface, or else the one from which the master is reached."""
    named = os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")[0]
    if address := interfaces.addresses().get(named):
        return f"{address}"
    with suppress(OSError):
        for family, kind, _, _, target in socket.getaddrinfo(master, 1, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(target)  # It only chooses a route; nothing is sent.
                return str(probe.getsockname()[0])
    return "127.0.0.1"


class Ranks(NamedTuple):
    """A process set: some ranks, and their process group."""

    ranks: Sequence[int]
    group: Any

    def size(self) -> int:
        return len(self.ranks)


def own_set(sets: Iterable[Sequence[int]]) -> Ranks | None:
    """Make a process group of each set; returns this rank's, unless it is alone. All must call."""
    backend = "cpu:gloo,cuda:nccl" if "nccl" in dist.get_backend() else None
    made = [Ranks(s, dist.new_group([*s], backend=backend)) for s in sets if len(s) > 1]
    return next((one for one in made if dist.get_rank() in one.ranks), None)


Handle = tuple[Any, Callable[[], Any]]
"""The work of ``torch.distributed``, and what gives the result after it."""


class Backend:
    """The operations that a node's reduction needs of Horovod; they match by order, not by name."""

    Average, Sum, Max = "average", "sum", "max"

    def is_initialized(self) -> bool:
        return False

    def shutdown(self) -> None:
        """The process groups are the program's to destroy."""

    def nccl_built(self) -> bool:
        return "nccl" in dist.get_backend()

    def sums_bfloat16(self, tensor: torch.Tensor) -> bool:
        return compat.GLOO_HAS_BFLOAT16 or (tensor.is_cuda and self.nccl_built())

    def poll(self, handle: Handle) -> bool:
        return bool(handle[0].is_completed())

    def synchronize(self, handle: Handle) -> Any:
        handle[0].wait()
        return handle[1]()

    def allreduce_async_(self, tensor: torch.Tensor, **how: Any) -> Handle:
        return self.grouped_allreduce_async_([tensor], **how)

    def grouped_allreduce_async_(
        self, tensors: Sequence[torch.Tensor], op: str, process_set: Ranks, **_: object
    ) -> Handle:
        views = [tensor.view(-1) for tensor in tensors]
        flat = torch.cat(views) if len(views) > 1 else views[0]
        if op == self.Average:  # Before the sum, as DDP does: 16 bits may overflow.
            flat.div_(process_set.size())

        def finish() -> None:
            if len(views) > 1:
                compat.copy_all(views, torch.split(flat, [*map(len, views)]))

        kind = dist.ReduceOp.MAX if op == self.Max else dist.ReduceOp.SUM
        return dist.all_reduce(flat, kind, process_set.group, async_op=True), finish

    def broadcast_async_(
        self, tensor: torch.Tensor, root_rank: int, process_set: Ranks, **_: object
    ) -> Handle:
        return dist.broadcast(tensor, root_rank, process_set.group, async_op=True), lambda: tensor

    def allgather_async(self, rows: torch.Tensor, process_set: Ranks, **_: object) -> Handle:
        counts = [torch.zeros(1, dtype=torch.long, device=rows.device) for _ in process_set.ranks]
        dist.all_gather(counts, counts[0] + len(rows), process_set.group)
        mine = rows.new_zeros(max(1, *map(int, counts)), *rows.shape[1:])
        mine[: len(rows)] = rows
        every = [torch.empty_like(mine) for _ in counts]
        work = dist.all_gather(every, mine, process_set.group, async_op=True)
        return work, lambda: torch.cat([e[: int(n)] for e, n in zip(every, counts, strict=True)])

"""Starts a job from ``torch.distributed``: sockets between ranks, gloo or NCCL inside a node.

The session is the same as under MPI. gloo or NCCL get the few names of Horovod that a node's
reduction uses (``operations/backend.py``). Nothing that ``ddp.py`` imports may import Horovod.
"""

# ruff: noqa: D102 - the names and the meaning are Horovod's
from __future__ import annotations

import itertools
import json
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

from gossip_hvd import messages
from gossip_hvd.anywhere.rendezvous.arrival import configured_tls
from gossip_hvd.anywhere.sockets.communicator import Network
from gossip_hvd.anywhere.sockets.connect import bind, connect_all, listen
from gossip_hvd.anywhere.sockets.server import Server
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.children import in_child
from gossip_hvd.job import session
from gossip_hvd.job.environment import require_room_for_slurm_tasks, several_ranks
from gossip_hvd.settings import setting
from gossip_hvd.topology.sites import Sites
from gossip_hvd.torch.core.groups.subgroups import in_default_group, inherited_timeout
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.transport import interfaces

dist: Any = torch.distributed  # Its names and signatures differ between versions.

CONNECTING = 120.0
"""Seconds in which ranks that have exchanged their addresses must reach each other."""

LOOPBACK = ("127.", "::1")

_gatherings = itertools.count()


def start(node_size: int | None, sites: Sites | None, on_node_loss: str | None = None) -> None:
    """Start the session; all ranks of the default process group must call, if there is one."""
    if not dist.is_initialized() and (variable := several_ranks()):
        require_room_for_slurm_tasks()
        raise ConfigError(
            f"{variable} says that several ranks were started, but they have no process group. "
            "Call torch.distributed.init_process_group first, and start the program by torchrun."
        )
    continues = setting("ON_NODE_LOSS", on_node_loss) == "continue"
    if not setting("MEET") and (continues or setting("SCOPE") == "world"):
        raise ConfigError(
            "under one torchrun, GOSSIP_HVD_ON_NODE_LOSS and GOSSIP_HVD_SCOPE keep their defaults. "
            "To survive a lost machine, start a torchrun on each, with GOSSIP_HVD_MEET."
        )
    backend: Any = Backend()
    session.init(
        "torch",
        backend,
        node_size=node_size,
        sites=sites,
        on_node_loss=on_node_loss,
        network=_connect,
    )
    if multiprocessing.parent_process():
        threading._register_atexit(_end_worker)  # type: ignore[attr-defined]
    session.current().roster.take_only_replacements()
    shard, shards = session.current().roster.data_shard
    if shard >= shards:
        raise ConfigError(
            f"this machine cannot join: the running job divides its data among {shards} ranks, and "
            "has not lost as many as this machine has. Start it with no more ranks than were lost. "
            "To add ranks to a job, start all its machines again."
        )
    if dist.is_initialized():
        _warn_of_shared_store()


def _warn_of_shared_store() -> None:
    store = dist.distributed_c10d._get_default_store()
    for _ in range(2):  # The group's prefixes; older versions have a third, for each attempt.
        store = getattr(store, "underlying_store", None)
    shared = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    restarts = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    if restarts and shared and isinstance(store, dist.TCPStore):
        messages.warn(
            "shared store",
            "after a restart this torchrun keeps the addresses of the old ranks, so connecting may "
            "fail. Start it with TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1, and with --standalone or "
            "--rdzv-backend c10d.",
            where="rank_0",
        )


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
    """Tell the ranks of the default process group where this one listens, and connect with them."""
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return Network.alone()
    rank, size, tls = dist.get_rank(), dist.get_world_size(), configured_tls()
    master = os.environ.get("MASTER_ADDR") or socket.gethostname()
    hosts = _gather([_own_address(master), socket.gethostname(), os.environ.get("GROUP_RANK")])
    if all(host[0].startswith(LOOPBACK) for host in hosts) or hosts.count(hosts[0]) == size:
        names, listener, tls = ["127.0.0.1"] * size, bind("127.0.0.1", 0), None
    else:  # On the master's machine its name may stand for the loopback interface.
        names = [master if host[0].startswith(LOOPBACK) else host[0] for host in hosts]
        listener = listen(rank, (master, 0))
    ports, jobs = zip(*_gather([listener.getsockname()[1], secrets.randbits(62)]), strict=True)
    server = Server(listener, jobs[0], tls=tls)
    links = connect_all(rank, [*zip(names, ports, strict=True)], jobs[0], CONNECTING, server)
    return Network(links, hosts.index(hosts[rank]))


def _gather(mine: object) -> list[Any]:
    """Return a value of every rank, through the store: unlike gloo, all ranks can reach it."""
    store, key = dist.distributed_c10d._get_default_store(), f"gossip_hvd/{next(_gatherings)}"
    ranks = range(dist.get_world_size())
    store.set(f"{key}/from/{dist.get_rank()}", json.dumps(mine))
    if not dist.get_rank():
        every = b"[%s]" % b",".join(_take(store, f"{key}/from/{rank}") for rank in ranks)
        for rank in ranks:
            store.set(f"{key}/to/{rank}", every)
    return list(json.loads(_take(store, f"{key}/to/{dist.get_rank()}")))


def _take(store: Any, key: str) -> bytes:
    """Wait for a value and remove it, since the store may outlive a restart of the ranks."""
    value = bytes(store.get(key))
    with suppress(RuntimeError):  # Not every kind of store can.
        store.delete_key(key)
    return value


def _own_address(master: str) -> str:
    """That of gloo's interface, or else the one from which the master is reached."""
    named = os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")[0]
    address = interfaces.addresses().get(named) if named else None
    return f"{address or interfaces.address_towards(master) or '127.0.0.1'}"


def _backends() -> str:
    """Return the default group's backends by device, with gloo for the CPU if it has none."""
    name = f"{dist.get_backend()}"
    if name == "undefined":  # The program has named none, and PyTorch has chosen by the devices.
        chosen = getattr(dist, "get_backend_config", None)
        name = chosen() if chosen else "nccl" if torch.cuda.is_available() else "gloo"
    known = getattr(torch.distributed.Backend, "backend_capability", {"nccl": ["cuda"]})
    if "cpu" not in (devices := known.get(name, ["cpu"])):  # Such as NCCL, and Intel's XCCL.
        name = ",".join(f"{device}:{name}" for device in devices)
    return f"cpu:gloo,{name}" if ":" in name and "cpu:" not in name else name


class Ranks(NamedTuple):
    """A process set: some ranks of the default process group, and a group of their own."""

    ranks: Sequence[int]
    group: Any

    def size(self) -> int:
        return len(self.ranks)

    def rank(self) -> int:
        return self.ranks.index(dist.get_rank())

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor, sizes: list[int]) -> Any:
        """See ``allreduce.gpu_collectives.Collectives``."""
        return dist.all_to_all_single(received, sent, sizes, sizes, self.group, async_op=True)

    def all_gather(self, whole: torch.Tensor, own: torch.Tensor) -> Any:
        """See ``allreduce.gpu_collectives.Collectives``."""
        return compat.all_gather_flat(whole, own, self.group)


def own_set(sets: Iterable[Sequence[int]], *, for_cpu: bool = True) -> Ranks | None:
    """Make a process group of each set; returns this rank's, unless it is alone. All must call.

    Unless it is ``for_cpu``, it gets no gloo beside NCCL: gloo may not reach other machines.
    """
    backend = _backends() if for_cpu and dist.is_initialized() else None
    shared = [ranks for ranks in in_default_group(sets) if len(ranks) > 1]
    made = [
        Ranks(ranks, dist.new_group(ranks, backend=backend, **inherited_timeout()))
        for ranks in shared
    ]
    return next((one for one in made if dist.get_rank() in one.ranks), None)


def set_of_all_ranks(*, for_cpu: bool, is_first: bool) -> Ranks | None:
    """Return the set in which an optimizer's gradients are averaged over all ranks; all must call.

    Two groups of NCCL must not run at once, and ``SyncBatchNorm`` uses the default one during
    backward. So the first optimizer on GPUs shares that, as DDP does.
    """
    everyone = range(session.current().world.size)
    if is_first and not for_cpu and Backend().nccl_built():
        return Ranks(everyone, dist.group.WORLD)
    return own_set([everyone], for_cpu=for_cpu)


Handle = tuple[Any, Callable[[], Any]]
"""The work of ``torch.distributed``, and what gives the result after it."""


def _divides_each(tensor: torch.Tensor) -> bool:
    """Return whether that pays: it saves a CPU a pass, and costs a GPU a kernel for each tensor."""
    return tensor.is_cpu


def _joined(views: Sequence[torch.Tensor], divisor: int) -> torch.Tensor:
    """Return flat tensors as one, divided; a single one is divided in place."""
    if divisor > 1 and len(views) > 1 and _divides_each(views[0]):
        sizes = [*map(torch.numel, views)]
        flat = views[0].new_empty(sum(sizes))
        for view, part in zip(views, torch.split(flat, sizes), strict=True):
            torch.div(view, divisor, out=part)
        return flat
    flat = torch.cat([*views]) if len(views) > 1 else views[0]
    return flat.div_(divisor) if divisor > 1 else flat


class Backend:
    """The operations that a node's reduction needs of Horovod; they match by order, not by name."""

    Average, Sum, Max = "average", "sum", "max"

    def is_initialized(self) -> bool:
        return False

    def shutdown(self) -> None:
        """The process groups are the program's to destroy."""

    def nccl_built(self) -> bool:
        return dist.is_initialized() and "nccl" in _backends()

    def sums_bfloat16(self, tensor: torch.Tensor) -> bool:
        return compat.GLOO_HAS_BFLOAT16 or (tensor.is_cuda and self.nccl_built())

    def orders_streams(self, tensor: torch.Tensor) -> bool:
        """Return whether ``synchronize`` of its all-reduce blocks only a stream, not the host."""
        return tensor.is_cuda and not tensor.is_sparse and self.nccl_built()

    def poll(self, handle: Handle) -> bool:
        return bool(handle[0].is_completed())

    def synchronize(self, handle: Handle) -> Any:
        handle[0].wait()
        return handle[1]()

    def without_result(self, handle: Handle) -> Handle:
        """Return a handle whose ``synchronize`` only waits, and copies nothing to the tensors."""
        return handle[0], lambda: None

    def allreduce_async_(self, tensor: torch.Tensor, **how: Any) -> Handle:
        return self.grouped_allreduce_async_([tensor], **how)

    def grouped_allreduce_async_(
        self, tensors: Sequence[torch.Tensor], op: str, process_set: Ranks, **_: object
    ) -> Handle:
        views = [tensor if tensor.ndim == 1 else tensor.view(-1) for tensor in tensors]
        # It divides before the sum, as DDP does: 16 bits may overflow.
        flat = _joined(views, process_set.size() if op == self.Average else 1)

        def finish() -> None:
            if len(views) > 1:
                compat.copy_all(views, torch.split(flat, [*map(torch.numel, views)]))

        kind = dist.ReduceOp.MAX if op == self.Max else dist.ReduceOp.SUM
        return dist.all_reduce(flat, kind, process_set.group, async_op=True), finish

    def grouped_reducescatter_async(
        self, tensors: Sequence[torch.Tensor], op: str, process_set: Ranks, **_: object
    ) -> Handle:
        """Reduce flat tensors whose lengths are multiples of the number of ranks."""
        rows = [tensor.view(process_set.size(), -1) for tensor in tensors]
        whole = torch.cat(rows, dim=1)
        if op == self.Average:
            whole.div_(process_set.size())
        own, sizes = torch.empty_like(whole[0]), [row.shape[1] for row in rows]
        work = compat.reduce_scatter_flat(own, whole.view(-1), process_set.group)
        return work, lambda: torch.split(own, sizes)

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

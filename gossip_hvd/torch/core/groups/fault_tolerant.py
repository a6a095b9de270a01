"""A ``torch.distributed`` group that follows a job which loses nodes, as gloo and NCCL cannot.

It sends its collectives through this library's world-wide operations. Every collective is complete
when it returns, also with ``async_op=True``. What it cannot do, it refuses by name.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import horovod.torch as horovod
import torch
from torch import distributed as dist

from gossip_hvd.errors import ConfigError, OperationError
from gossip_hvd.job import session
from gossip_hvd.job.rendezvous import wait_for_all
from gossip_hvd.torch.core.operations.barrier import barrier
from gossip_hvd.torch.core.operations.handles import begin
from gossip_hvd.torch.core.operations.process_sets import (
    ProcessSet,
    add_process_set,
    global_process_set,
)

BACKEND = "gossip_hvd"

OPS = {
    "SUM": horovod.Sum,
    "AVG": horovod.Average,
    "MIN": horovod.Min,
    "MAX": horovod.Max,
    "PRODUCT": horovod.Product,
}

Tensors = list[torch.Tensor]

# Their signatures differ between versions of PyTorch.
c10d: Any = torch._C._distributed_c10d
ProcessGroup: Any = c10d.ProcessGroup
Store: Any = c10d.Store


def start() -> None:
    """Make it the default group."""

    def create(store: Any, rank: int, size: int, timeout: Any) -> JobGroup:
        if size != session.current().world.size:
            _refuse(f"subgroups with PyTorch {torch.__version__}")
        return JobGroup()

    if not hasattr(dist.Backend, BACKEND.upper()):
        register: Any = dist.Backend.register_backend
        has_devices = "devices" in inspect.signature(register).parameters
        register(BACKEND, create, **({"devices": ["cpu", "cuda"]} if has_devices else {}))
    world = session.current().world
    dist.init_process_group(BACKEND, store=_NO_STORE, rank=world.rank, world_size=world.size)


class JobGroup(ProcessGroup):  # type: ignore[misc]
    """A process group of all ranks, or of a process set; its methods are PyTorch's interface."""

    def __init__(self, members: ProcessSet = global_process_set) -> None:
        self._members = members
        super().__init__(self.rank(), self.size())
        self.resize_hooks: dict[str, Callable[[], None]] = {}
        self._size, self._thread = self.size(), threading.current_thread()
        self._sets: dict[tuple[int, ...], ProcessSet] = {}

    def rank(self) -> int:
        """This rank in the group; it may change when a node is lost."""
        return self._members.rank() or 0

    def size(self) -> int:
        """The number of ranks in the group now."""
        return self._members.size() or 0

    def getBackendName(self) -> str:  # noqa: N802 - PyTorch's name
        """The name of the backend."""
        return BACKEND

    @property
    def group_name(self) -> Any:
        """The name that PyTorch has given to the group."""
        return dist.distributed_c10d._world.pg_names[self]

    @property
    def _device_types(self) -> list[torch.device]:
        """Those whose tensors it takes; PyTorch asks before it broadcasts a ``state_dict``."""
        # While it makes a group, PyTorch 2.16 takes a device for a backend that it can record.
        if self not in dist.distributed_c10d._world.pg_names:
            return []
        return [torch.device(kind) for kind in ("cpu", "cuda")[: 1 + torch.cuda.is_available()]]

    def new_group(self, ranks: Sequence[int], **_: Any) -> JobGroup | None:
        """A subgroup, whichever backend is asked for; recent PyTorch calls this on all ranks."""
        if len(ranks) == self.size():
            return JobGroup()
        if tuple(ranks) not in self._sets:
            self._sets[tuple(ranks)] = add_process_set(ranks)
        return JobGroup(self._sets[tuple(ranks)]) if self.rank() in ranks else None

    def barrier(self, opts: Any = None, **_: Any) -> Any:
        """Wait for all ranks of the group."""
        self._require_own_thread()
        if self._members is global_process_set:
            wait_for_all("torch.distributed.barrier")
        else:
            barrier(self._members)
        self._follow_resize()
        return _done([])

    def broadcast(self, tensors: Tensors, opts: Any) -> Any:
        """Overwrite tensors with those of the root."""
        for tensor in tensors:
            _write(tensor, self._run("broadcast", tensor, root=self._root(opts)))
        return _done(tensors)

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Any:
        """Reduce tensors in place."""
        for tensor in tensors:
            _write(tensor, self._reduced(tensor, opts))
        return _done(tensors)

    def reduce(self, tensors: Tensors, opts: Any) -> Any:
        """Reduce a tensor in place on the root."""
        result = self._reduced(tensors[0], opts)
        if self.rank() == opts.rootRank:
            _write(tensors[0], result)
        return _done(tensors)

    def allgather(self, outputs: list[Tensors], inputs: Tensors, opts: Any = None) -> Any:
        """Write the tensors of all ranks into a list."""
        size = self.size()
        rows = self._run("allgather", inputs[0].unsqueeze(0))
        if len(rows) != size:
            _refuse_resize(size, len(rows))
        del outputs[0][size:]  # The caller may have counted the ranks before a node was lost.
        if len(outputs[0]) != size:
            _refuse_resize(len(outputs[0]), size)
        for output, row in zip(outputs[0], rows, strict=True):
            _write(output, row)
        return _done(outputs[0])

    def all_gather_single(
        self, output: torch.Tensor, tensor: torch.Tensor, opts: Any = None
    ) -> Any:
        """Write the tensors of all ranks into one."""
        rows = self._run("allgather", tensor.unsqueeze(0))
        if rows.numel() != output.numel():
            _refuse_resize(output.numel() // max(1, tensor.numel()), len(rows))
        _write(output, rows)
        return _done([output])

    def gather(self, outputs: list[Tensors], inputs: Tensors, opts: Any) -> Any:
        """Write the tensors of all ranks into the root's list."""
        rows = self._run("allgather", inputs[0].unsqueeze(0))
        if self.rank() == opts.rootRank:
            for output, row in zip(outputs[0], rows, strict=True):
                _write(output, row)
        return _done([])

    def scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any) -> Any:
        """Give each rank one tensor of the root's list."""
        rows = torch.stack(inputs[0] if inputs else outputs * self.size())
        _write(outputs[0], self._run("broadcast", rows, root=self._root(opts))[self.rank()])
        return _done(outputs)

    def reduce_scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any = None) -> Any:
        """Give each rank the reduction of one tensor of the lists."""
        return self.reduce_scatter_single(outputs[0], torch.stack(inputs[0]), opts)

    def reduce_scatter_single(
        self, output: torch.Tensor, tensor: torch.Tensor, opts: Any = None
    ) -> Any:
        """Give each rank the reduction of one equal part of a tensor."""
        _write(output, self._reduced(tensor, opts).reshape(self.size(), -1)[self.rank()])
        return _done([output])

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Any:
        """Send one tensor to each rank, and receive one from each."""
        flat = torch.cat([tensor.reshape(-1) for tensor in inputs])
        received, counts = self._run("alltoall", flat, splits=[t.numel() for t in inputs])
        for output, part in zip(outputs, received.split(counts.tolist()), strict=True):
            _write(output, part)
        return _done(outputs)

    def all_to_all_single(
        self, output: torch.Tensor, tensor: torch.Tensor, _: Any, splits: Any, opts: Any = None
    ) -> Any:
        """Send some rows to each rank, and receive some from each."""
        _write(output, self._run("alltoall", tensor, splits=list(splits) or None)[0])
        return _done([output])

    def send(self, *_: Any) -> NoReturn:
        """Refused, like ``recv``."""
        _refuse("send and recv")

    # Other names of the same calls, some of them in older versions of PyTorch.
    allreduce_coalesced = allreduce
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    alltoall_base = all_to_all_single
    recv = send
    recv_anysource = send

    def _root(self, opts: Any) -> int:
        """The root of a collective, counted in the world."""
        root: int = opts.rootRank
        return root if self._members is global_process_set else self._members.ranks[root]

    def _reduced(self, tensor: torch.Tensor, opts: Any) -> torch.Tensor:
        asked = dist.ReduceOp.SUM if opts is None else opts.reduceOp
        op = next((op for name, op in OPS.items() if asked == getattr(dist.ReduceOp, name)), None)
        if op is None:
            _refuse(f"reductions other than {', '.join(OPS)}")
        values = tensor.int() if tensor.dtype == torch.bool else tensor
        result: torch.Tensor = self._run("allreduce", values, op=op, prescale=1.0, postscale=1.0)
        return result

    def _run(self, kind: str, tensor: torch.Tensor, **details: Any) -> Any:
        self._require_own_thread()
        name = f"torch.distributed.{kind}"
        result = begin(
            kind, [tensor], name, self._members, prefer_own=True, **details
        ).synchronize()
        self._follow_resize()
        return result

    def _require_own_thread(self) -> None:
        """Groups of the same ranks share one order of calls, so threads would cross their sums."""
        in_backward = torch._C._current_graph_task_id() != -1  # On a GPU it has its own thread.
        if threading.current_thread() is not self._thread and not in_backward:
            _refuse("collectives in background threads, such as those of async_save")

    def _follow_resize(self) -> None:
        if self._size != self.size():
            self._size = self.size()
            for hook in self.resize_hooks.values():
                hook()


class _NoStore(Store):  # type: ignore[misc]
    """Stands for the key-value store, which only other backends need to find their peers."""

    def add(self, key: str, value: int) -> int:
        """PyTorch 2.0 counts the ranks that have made a group; ours need not wait for that."""
        return session.current().world.size

    def set(self, *_: Any) -> NoReturn:
        """Refused, like ``get`` and ``wait``."""
        _refuse("groups of other backends")

    get = set
    wait = set


_NO_STORE = _NoStore()  # PyTorch does not keep the Python part of a store alive.


def _write(tensor: torch.Tensor, values: torch.Tensor) -> None:
    # Like gloo and NCCL, unseen by autograd, and also into a tensor made in inference mode.
    with torch.inference_mode(tensor.is_inference()):
        tensor.data.copy_(values.reshape(tensor.shape))


def _done(result: Tensors) -> Any:
    """PyTorch's handle of a collective that is complete."""
    future: torch.futures.Future[Tensors] = torch.futures.Future()
    future.set_result(result)
    return c10d._create_work_from_future(future)


def _refuse(what: str) -> NoReturn:
    raise ConfigError(
        f"torch.distributed's backend {BACKEND!r} has no {what}. A job gets gloo or NCCL with "
        "on_node_loss='abort', if all its hosts can connect to rank 0."
    )


def _refuse_resize(expected: int, found: int) -> NoReturn:
    raise OperationError(
        f"torch.distributed.all_gather: the output is for {expected} ranks, and {found} have taken "
        "part. If a node was lost or has joined meanwhile, call it again."
    )

"""``attach``: gossip for a script with ``DistributedDataParallel``, without Horovod and MPI.

    model = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    gossip = gossip_hvd.torch.ddp.attach(model, optimizer, recipe="accurate")
    ...
    gossip.average_parameters()

See docs/from-ddp.md.
"""

from __future__ import annotations

import logging
import os
import weakref
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from gossip_hvd.adapter.observing import observe
from gossip_hvd.adapter.options import specified
from gossip_hvd.adapter.registry import running
from gossip_hvd.buffer.blocks import Segments
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.horovod import counterparts
from gossip_hvd.job.session import end_of_iteration, on_terminate, shutdown
from gossip_hvd.methods import Method
from gossip_hvd.topology.sites import Sites
from gossip_hvd.torch import averaging, checkpoint, mesh, torchrun
from gossip_hvd.torch.compiler import keep_compiler_out
from gossip_hvd.torch.operations import dtensors
from gossip_hvd.torch.operations.backend import horovod
from gossip_hvd.torch.torchrun import dist
from gossip_hvd.torch.training.distributing import distribute, named_of, require_plain
from gossip_hvd.torch.training.events import trainings
from gossip_hvd.torch.training.reducers import ReductionOptions
from gossip_hvd.torch.training.torch_front import TorchGossip
from gossip_hvd.transport.implementations import OF_MPIRUN

__all__ = [
    "Attached",
    "attach",
    "end_of_iteration",
    "init",
    "node_mesh",
    "observe",
    "on_terminate",
    "shutdown",
]

log = logging.getLogger("gossip_hvd")

Module = torch.nn.Module

BUFFERS_AT_ONCE = 1 << 28
"""Bytes of buffers in one broadcast."""


def init(*, node_size: int | None = None, sites: Sites | None = None) -> None:
    """Connect the ranks of ``torch.distributed`` and find the nodes; ``attach`` calls it.

    Under ``horovodrun`` or ``mpirun`` it is ``hvd.init``.

    Args:
        node_size: ranks of a node. By default ``GOSSIP_HVD_NODE_SIZE``, else those of a torchrun.
        sites: as for ``hvd.init``.
    """
    if session.started("torch") and node_size is None and sites is None:
        return
    by_mpirun = any(name in os.environ for name in OF_MPIRUN) or session.is_initialized()
    by_torchrun = "TORCHELASTIC_RUN_ID" in os.environ or not by_mpirun
    started = session.started("torch")
    if isinstance(started, torchrun.Backend) if started else by_torchrun:
        torchrun.start(node_size, sites)
    else:
        from gossip_hvd.torch.basics import init as with_horovod

        with_horovod(node_size=node_size, sites=sites)


def node_mesh(device_type: str | None = None) -> Any:
    """``hvd.node_mesh``: the mesh of this rank's node, for ``fully_shard``; all ranks must call."""
    init()
    return mesh.node_mesh(device_type)


def attach(
    model: Module | Sequence[Module] | Mapping[str, Module],
    optimizer: torch.optim.Optimizer,
    *,
    node_size: int | None = None,
    sites: Sites | None = None,
    method: str | Method | None = None,
    segments: Segments = "blocks",
    weight_copies: str | Iterable[str] | None = None,
    **options: Any,
) -> Attached:
    """Average gradients inside each node only, and let the nodes gossip; all ranks must call.

    Args:
        model: a ``DistributedDataParallel``, also a compiled one, or a model that is sharded on
            ``node_mesh()``; or several, if the optimizer trains several.
        optimizer: it gets the result as ``optimizer.gossip``. Call ``attach`` for each optimizer.
        node_size: see ``init``.
        sites: see ``init``.
        method: as for ``DistributedOptimizer``.
        segments: as for ``DistributedOptimizer``.
        weight_copies: as for ``DistributedOptimizer``.
        options: its other keyword-only arguments, such as ``recipe`` and ``timing``.

    Raises:
        ConfigError: for unknown options, settings that differ between ranks, and options of DDP
            that cannot be kept.
    """
    init(node_size=node_size, sites=sites)
    current = session.current()
    keep_compiler_out()
    require_plain(optimizer)
    given = {"": model} if isinstance(model, Module) else model
    given = given if isinstance(given, Mapping) else {f"{i}": one for i, one in enumerate(given)}
    wrappers: list[Any] = [m for one in given.values() for m in one.modules() if _is_ddp(m)]
    models = {name: _unwrapped(one) for name, one in given.items()}
    whole = models[""] if "" in models else torch.nn.ModuleDict(models)
    dtensors.reshard(dtensors.fsdp_modules())
    offered: list[tuple[str, torch.Tensor]] = [*whole.named_parameters()]
    known = {p for _, p in offered}
    outside = [p for group in optimizer.param_groups for p in group["params"] if p not in known]
    offered += [(f"outside.{i}", p) for i, p in enumerate(outside)]
    named = named_of(optimizer, offered)
    reducers = [_Reducer.of(one) for one in wrappers]
    if isinstance(session.started("torch"), torchrun.Backend):
        # Groups of its own, since ranks may order the operations of two optimizers differently.
        current.process_sets["torch"] = torchrun.own_set(current.cluster.nodes)
        if current.cluster.machines and any(dtensors.is_dtensor(p) for _, p in named):
            current.shard_set = torchrun.own_set(counterparts(current) or current.cluster.nodes)
    unused = not reducers or any(one.finds_unused for one in reducers)
    reduction = ReductionOptions(
        NoneCompressor, 1, horovod.Average, as_ddp=True, find_unused_parameters=unused
    )
    how = reduction, method, segments, weight_copies, specified(**options)
    gossip = distribute(Attached, optimizer, named, offered, *how)
    gossip._follow(whole, reducers)
    for wrapper, reducer in zip(wrappers, reducers, strict=True):
        wrapper.reducer = wrapper.logger = reducer
        wrapper.find_unused_parameters = wrapper.static_graph = wrapper.broadcast_buffers = False
    return gossip


class Attached(TorchGossip):
    """What ``attach`` returns: ``optimizer.gossip``, which also knows the model."""

    def _follow(self, module: Module, reducers: Sequence[_Reducer]) -> None:
        self._module, self._model.merging = module, "gossip.average_parameters()"
        for reducer in reducers:
            reducer.reductions.add(self._training.reduction)

    def average_parameters(self, *, buffers: Any = "auto", **options: Any) -> None:
        """Give all ranks the same model; arguments as for ``hvd.average_parameters``. All call."""
        if not {*self._module.parameters()}.issuperset(self._training.parameters.names):
            super().average_parameters(**options)
        averaging.average_parameters(self._module, buffers=buffers, **options)

    def save_checkpoint(self, directory: str | Path, **options: Any) -> Path:
        """``hvd.save_checkpoint`` with this model and optimizer; all ranks must call."""
        return checkpoint.save_checkpoint(directory, **self._saved() | options)

    def restore(self, directory: str | Path, **options: Any) -> checkpoint.Restored | None:
        """``hvd.restore`` with this model and optimizer; all ranks must call."""
        return checkpoint.restore(directory, **self._saved() | options)

    def _saved(self) -> dict[str, Any]:
        return {"model": self._module, "optimizer": self._training.optimizer.itself}


class NoneCompressor:
    """Leaves gradients as they are, like Horovod's class of this name."""

    compress = staticmethod(lambda tensor: (tensor, None))
    decompress = staticmethod(lambda tensor, _: tensor)


class _Reducer:
    """Takes the place of a DDP's reducer and logger, whose operations span all ranks.

    Attributes:
        reductions: of the optimizers that are attached.
        finds_unused: whether the DDP allows parameters without a gradient.
    """

    @classmethod
    def of(cls, ddp: Any) -> _Reducer:
        return ddp.reducer if isinstance(ddp.reducer, cls) else cls(ddp)

    def __init__(self, ddp: Any) -> None:
        current, data = session.current(), ddp.logger._get_ddp_logging_data()
        refused = {
            "a process group of some ranks": ddp.process_group.size() != current.world.size,
            "delay_all_reduce_named_params": getattr(ddp, "_delay_all_reduce_params", None),
            "parameters to ignore": any(
                p.requires_grad and name in ddp.parameters_to_ignore
                for name, p in ddp.module.named_parameters()
            ),
            "mixed_precision": getattr(ddp, "mixed_precision", None),
            "the Python reducer": getattr(ddp, "_use_python_reducer", None),
        }
        for what in filter(refused.get, refused):
            raise ConfigError(f"attach cannot be used with a DistributedDataParallel with {what}.")
        if (hook := data.strs_map.get("comm_hook")) and not current.world.rank:
            log.warning(
                "gossip_hvd: attach replaces DDP's communication hook %s. To send fewer bytes, "
                'use recipe="accurate" or wire_dtype.',
                hook,
            )
        self.reductions: weakref.WeakSet[Any] = weakref.WeakSet()
        self.finds_unused = bool(ddp.find_unused_parameters or ddp.static_graph)
        self._ddp, self._get_ddp_logging_data = weakref.ref(ddp), lambda: data
        broadcasts = ddp.broadcast_buffers and any(True for _ in ddp.module.buffers())
        self._node = torchrun.own_set(current.cluster.nodes) if broadcasts else None
        self._versions: dict[torch.Tensor, int] | None = None
        self._passes = 0

    def _rebuild_buckets(self) -> bool:
        """DDP calls this before every forward pass that has gradients."""
        ddp: Any = self._ddp()
        for reduction in self.reductions:
            reduction.forward(synchronized=ddp.require_backward_grad_sync)
        if self._node and ddp.require_forward_param_sync:
            ddp._assign_modules_buffers()
            dist._broadcast_coalesced(self._node.group, ddp.modules_buffers, BUFFERS_AT_ONCE, 0)
        self._passes += 1
        if self._passes.bit_count() == 1:
            self._require_attached(ddp.module)
        return False

    def _require_attached(self, module: Module) -> None:
        """Raise ConfigError if a parameter is trained whose gradient nobody averages any more."""
        attached = {p for one in trainings(running()) for p in one.parameters.names}
        rest = {p: n for n, p in module.named_parameters() if p.requires_grad and p not in attached}
        before, self._versions = self._versions or {}, {p: p._version for p in rest}
        for p in (p for p in rest if before.get(p, p._version) != p._version):
            raise ConfigError(
                f"{rest[p]!r} is trained by an optimizer that is not attached, so its gradient is "
                "not averaged: call attach(model, optimizer) for every optimizer of the model."
            )

    def prepare_for_forward(self, *_: object) -> None:
        """The reductions follow backward by their own hooks."""

    prepare_for_backward = set_runtime_stats_and_log = _set_static_graph = prepare_for_forward

    def _set_uneven_input_join(self) -> None:
        raise ConfigError("attach cannot be used with DDP's join: give all ranks equal steps.")

    def _set_comm_hook_name(self, name: str) -> None:
        raise ConfigError(f"attach takes the place of a communication hook: remove {name}.")


def _is_ddp(module: Module) -> bool:
    return isinstance(module, DistributedDataParallel)


def _unwrapped(module: Any) -> Module:
    """The model without DDP and ``torch.compile``, so that its names are those of a plain one."""
    while _is_ddp(module) or "_orig_mod" in module._modules:
        module = module.module if _is_ddp(module) else module._orig_mod
    inner: Module = module
    return inner

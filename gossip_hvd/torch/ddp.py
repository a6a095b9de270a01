"""``attach``: gossip for a script with ``DistributedDataParallel``, without Horovod and MPI.

See docs/from-ddp.md.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gossip_hvd.adapter.observing import observe
from gossip_hvd.adapter.options import specified
from gossip_hvd.adapter.registry import running
from gossip_hvd.advice import advise_for_attach
from gossip_hvd.buffer.blocks import Segments
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.waits import waiting
from gossip_hvd.job import session
from gossip_hvd.job.horovod import counterparts
from gossip_hvd.job.session import end_of_iteration, on_terminate, shutdown
from gossip_hvd.methods import Method
from gossip_hvd.topology.sites import Sites
from gossip_hvd.torch import averaging, checkpoint, mesh, torchrun
from gossip_hvd.torch.compiler import keep_compiler_out
from gossip_hvd.torch.operations import dtensors
from gossip_hvd.torch.operations.backend import horovod
from gossip_hvd.torch.recalibration import recalibrate_batch_norm
from gossip_hvd.torch.torchrun import dist, warn
from gossip_hvd.torch.training.distributing import distribute, named_of, require_plain
from gossip_hvd.torch.training.events import trainings
from gossip_hvd.torch.training.reducers import ReductionOptions
from gossip_hvd.torch.training.torch_front import TorchGossip
from gossip_hvd.torch.training.wrapped import is_distributed
from gossip_hvd.transport.mpi.implementations import OF_MPIRUN

__all__ = [
    "Attached",
    "attach",
    "end_of_iteration",
    "init",
    "node_mesh",
    "observe",
    "on_terminate",
    "recalibrate_batch_norm",
    "shutdown",
]

Module = torch.nn.Module


def init(*, node_size: int | None = None, sites: Sites | None = None) -> None:
    """Connect the ranks of ``torch.distributed`` and find the nodes; ``attach`` calls it.

    Under ``horovodrun`` or ``mpirun`` it is ``hvd.init``, if Horovod is installed.

    Args:
        node_size: ranks of a node. By default ``GOSSIP_HVD_NODE_SIZE``, else those of a torchrun.
        sites: as for ``hvd.init``.
    """
    advise_for_attach(True)
    if session.started("torch") and node_size is None and sites is None:
        return
    by_mpirun = any(name in os.environ for name in OF_MPIRUN) or session.is_initialized()
    by_torchrun = "TORCHELASTIC_RUN_ID" in os.environ or not (by_mpirun and find_spec("horovod"))
    started = session.started("torch")
    if isinstance(started, torchrun.Backend) if started else by_torchrun:
        torchrun.start(node_size, sites)
    else:
        from gossip_hvd.torch.basics import init as with_horovod

        with_horovod(node_size=node_size, sites=sites)
        advise_for_attach(True)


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
    backward_passes_per_step: int = 1,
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
        backward_passes_per_step: how many backward passes outside of ``no_sync`` accumulate
            before gradients are averaged.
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
    if not (hasattr(backward_passes_per_step, "__index__") and backward_passes_per_step > 0):
        raise ConfigError(
            f"backward_passes_per_step={backward_passes_per_step!r}: expected a whole number, at "
            "least 1."
        )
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
    unused = bool(options.pop("find_unused_parameters", False))
    unused |= not reducers or any(one.finds_unused for one in reducers)
    reduction = ReductionOptions(
        NoneCompressor,
        backward_passes_per_step,
        horovod.Average,
        as_ddp=True,
        find_unused_parameters=unused,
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

    _has_warned = False

    def _follow(self, module: Module, reducers: Sequence[_Reducer]) -> None:
        self._module, self._model.merging = module, "gossip.average_parameters()"
        for reducer in reducers:
            reducer.reductions.add(self._training.reduction)
            reducer.stray = ""  # An optimizer may step to make its state, before it is attached.

    def average_parameters(self, *, buffers: Any = "auto", **options: Any) -> None:
        """Give all ranks the same model; arguments as for ``hvd.average_parameters``. All call."""
        if not {*self._module.parameters()}.issuperset(self._training.parameters.names):
            super().average_parameters(**options)
        averaging.average_parameters(self._module, buffers=buffers, **options)

    def save_checkpoint(self, directory: str | Path, **options: Any) -> Path:
        """``hvd.save_checkpoint`` with this model and optimizer; all ranks must call."""
        if "optimizer" not in options and self._shares_model() and not self._has_warned:
            self._has_warned = True
            warn(
                "save_checkpoint saves one of this model's optimizers. For all, give it and "
                'restore optimizer={"first": first, "second": second}.'
            )
        return checkpoint.save_checkpoint(directory, **self._saved() | options)

    def restore(self, directory: str | Path, **options: Any) -> checkpoint.Restored | None:
        """``hvd.restore`` with this model and optimizer; all ranks must call."""
        return checkpoint.restore(directory, **self._saved() | options)

    def _shares_model(self) -> bool:
        others = [one for one in trainings(running()) if one is not self._training]
        return any(p in one.parameters.names for one in others for p in self._module.parameters())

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
        names: of the DDP's parameters.
        stray: the name of one that an optimizer has trained which is not attached.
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
        if hook := data.strs_map.get("comm_hook"):
            warn(
                f"attach replaces DDP's communication hook {hook}. To send fewer bytes, use "
                'recipe="accurate" or wire_dtype.'
            )
        norms = (one for one in ddp.modules() if isinstance(one, torch.nn.SyncBatchNorm))
        if any(dist.get_world_size(one.process_group) > len(current.node_ranks) for one in norms):
            warn(
                "every SyncBatchNorm waits for other nodes, twice in a step. Give "
                "convert_sync_batchnorm a process_group of this node's ranks."
            )
        self.reductions: weakref.WeakSet[Any] = weakref.WeakSet()
        self.finds_unused = bool(ddp.find_unused_parameters or ddp.static_graph)
        self._ddp, self._get_ddp_logging_data = weakref.ref(ddp), lambda: data
        broadcasts = ddp.broadcast_buffers and any(True for _ in ddp.module.buffers())
        self._node = torchrun.own_set(current.cluster.nodes) if broadcasts else None
        self._awaited = current.waits_for
        self.names = {p: name for name, p in ddp.module.named_parameters()}
        self.stray, self._first = "", True
        _reducers().add(self)

    def _rebuild_buckets(self) -> bool:
        """DDP calls this before every forward pass that has gradients."""
        ddp: Any = self._ddp()
        self._require_attached()
        for reduction in self.reductions:
            reduction.forward(synchronized=ddp.require_backward_grad_sync)
        if self._node and ddp.require_forward_param_sync:
            ddp._assign_modules_buffers()
            # With version counters of their own: an earlier forward pass may await its backward.
            buffers, (ranks, group) = [one.data for one in ddp.modules_buffers], self._node
            with waiting(self._awaited(ranks, "broadcast DDP's buffers")):
                dist._broadcast_coalesced(group, buffers, ddp.broadcast_bucket_size, 0)
        return False

    def _require_attached(self) -> None:
        """Name parameters whose gradients nobody averages; raise ConfigError if one is trained."""
        if self.stray:
            raise ConfigError(
                f"{self.stray!r} is trained by an optimizer that is not attached, so its gradient "
                "is not averaged: call attach(model, optimizer) for every optimizer of the model."
            )
        first, self._first = self._first, False
        if first and (name := self.unattached(p for p in self.names if p.requires_grad)):
            warn(
                f"no attached optimizer has {name!r}, so unlike in DDP its gradient is not "
                "averaged. Attach its optimizer; if it is not trained, set requires_grad=False."
            )

    def unattached(self, parameters: Iterable[torch.Tensor]) -> str:
        """The name of one of these that the DDP has, and no attached optimizer; or empty."""
        trained = [one.parameters.names for one in trainings(running()) if one.optimizer.found()]
        own = (p for p in parameters if p in self.names)
        return next((self.names[p] for p in own if not any(p in one for one in trained)), "")

    def prepare_for_forward(self, *_: object) -> None:
        """The reductions follow backward by their own hooks."""

    prepare_for_backward = set_runtime_stats_and_log = prepare_for_forward

    def _set_static_graph(self) -> None:
        raise ConfigError("call _set_static_graph before attach, or pass static_graph=True to DDP.")

    def _set_uneven_input_join(self) -> None:
        raise ConfigError("attach cannot be used with DDP's join: give all ranks equal steps.")

    def _set_comm_hook_name(self, name: str) -> None:
        raise ConfigError(f"attach takes the place of a communication hook: remove {name}.")


@cache
def _reducers() -> weakref.WeakSet[_Reducer]:
    """Those that exist; from the first call on they hear of optimizers that are not attached."""

    def stepping(optimizer: torch.optim.Optimizer, *_: object) -> None:
        for reducer in () if is_distributed(optimizer) else _reducers():
            own = (p for group in optimizer.param_groups for p in group["params"])
            if name := reducer.unattached(p for p in own if p.grad is not None):
                reducer.stray = name

    register_optimizer_step_pre_hook(stepping)
    return weakref.WeakSet()


def _is_ddp(module: Module) -> bool:
    return isinstance(module, DistributedDataParallel)


def _unwrapped(module: Any) -> Module:
    """The model without DDP and ``torch.compile``, so that its names are those of a plain one."""
    while _is_ddp(module) or "_orig_mod" in module._modules:
        module = module.module if _is_ddp(module) else module._orig_mod
    inner: Module = module
    return inner

"""``attach``: lets a model and its optimizer train by gossip, without Horovod and MPI."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parallel import DistributedDataParallel

from gossip_hvd import messages
from gossip_hvd.adapter.model import START_CHECK
from gossip_hvd.adapter.options import choose, for_same_batch, recipe_from_environment, specified
from gossip_hvd.adapter.registry import collect_dropped_models, everywhere, running
from gossip_hvd.advice import advise_for_run
from gossip_hvd.anywhere.data.batch_norms import BatchNorms
from gossip_hvd.anywhere.data.same_batch_option import wants_same_batch
from gossip_hvd.anywhere.ddp import torchrun
from gossip_hvd.anywhere.ddp.equal_data import EqualDataCheck
from gossip_hvd.anywhere.ddp.first_weights import FirstWeights
from gossip_hvd.anywhere.ddp.job import init
from gossip_hvd.anywhere.ddp.steps import Steps
from gossip_hvd.anywhere.ddp.wrappers import Follower, follower_of
from gossip_hvd.anywhere.rendezvous.run_folder import current_task
from gossip_hvd.buffer.blocks import BLOCKS, Segments
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.job.context import HostRanks
from gossip_hvd.job.horovod import counterparts
from gossip_hvd.methods import Method
from gossip_hvd.settings import is_under_run, setting
from gossip_hvd.topology.sites import Sites
from gossip_hvd.torch.core.hooks.compiler import keep_compiler_out
from gossip_hvd.torch.core.model import averaging, checkpoint
from gossip_hvd.torch.core.model.broadcasting import broadcast_differing
from gossip_hvd.torch.core.model.resuming import TorchLoopState, has_state
from gossip_hvd.torch.core.operations import dtensors
from gossip_hvd.torch.core.operations.backend import horovod
from gossip_hvd.torch.core.reduction.reducers import ReductionOptions
from gossip_hvd.torch.core.step.distributing import distribute, named_of, require_plain
from gossip_hvd.torch.core.step.events import trainings
from gossip_hvd.torch.core.step.prediction import why_unpredicted
from gossip_hvd.torch.core.step.torch_front import TorchGossip

Module = torch.nn.Module


def attach(
    model: Module | Sequence[Module] | Mapping[str, Module],
    optimizer: torch.optim.Optimizer,
    *,
    node_size: int | None = None,
    sites: Sites | None = None,
    on_node_loss: str | None = None,
    backward_passes_per_step: int = 1,
    method: str | Method | None = None,
    segments: Segments = BLOCKS,
    weight_copies: str | Iterable[str] | None = None,
    same_batch: bool | None = None,
    **options: Any,
) -> Attached:
    """Average gradients inside each node only, and let the nodes gossip; all ranks must call.

    Args:
        model: a ``DistributedDataParallel``, also a compiled one, or a model that is sharded on
            ``node_mesh()``; or several, if the optimizer trains several.
        optimizer: it gets the result as ``optimizer.gossip``. Call ``attach`` for each optimizer.
        node_size: see ``init``.
        sites: see ``init``.
        on_node_loss: see ``init``.
        backward_passes_per_step: how many backward passes outside of ``no_sync`` accumulate
            before gradients are averaged. Prefer ``no_sync``, above all if you clip gradients.
        method: as for ``DistributedOptimizer``.
        segments: as for ``DistributedOptimizer``.
        weight_copies: as for ``DistributedOptimizer``.
        same_batch: whether the job must be the training that one machine would do. The batch
            sampler with the same option provides that; without it the first step raises an error.
            By default it is whether ``run`` has ``--same-batch``.
        options: its other keyword-only arguments, such as ``recipe`` and ``lr_correction``.

    Raises:
        ConfigError: for unknown options, settings that differ between ranks, and options of DDP
            that cannot be kept.
    """
    init(node_size=node_size, sites=sites, on_node_loss=on_node_loss)
    current = session.current()
    current.accepts_loss |= current_task().get("options", {}).get("on_node_loss") == "continue"
    arguments = {"method": method, "segments": segments, **options}
    _warn_of_unused_options(arguments)
    advise_for_run(bool(current_task()) and not _overruled("options", arguments))
    sample_weight_of(current).wants_same_batch = wants_same_batch(same_batch)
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
    sample_weight_of(current).step = None
    sample_weight_of(current).has_computed_whole = False
    sample_weight_of(current).has_batch_norm = any(map(_is_trained_batch_norm, whole.modules()))
    if sample_weight_of(current).batch_norms is not None:
        sample_weight_of(current).batch_norms.stop()
    modules = (module for one in given.values() for module in one.modules())
    sample_weight_of(current).batch_norms = BatchNorms(modules, len(current.node_ranks) > 1)
    dtensors.reshard(dtensors.fsdp_modules())
    offered: list[tuple[str, torch.Tensor]] = [*whole.named_parameters()]
    known = {p for _, p in offered}
    outside = [p for group in optimizer.param_groups for p in group["params"] if p not in known]
    offered += [(f"outside.{i}", p) for i, p in enumerate(outside)]
    named = named_of(optimizer, offered)
    unused = bool(options.pop("find_unused_parameters", False))
    options = specified(**options) | recipe_from_environment(method, options)
    if sample_weight_of(current).wants_same_batch:
        options = for_same_batch(options)
    blocks = partial(why_unpredicted, type(optimizer), options.get("timing"))
    chosen, settled, _ = choose(method, {**options}, blocks, segments)
    followers = [follower_of(one, overlaps=settled.may_overlap(chosen)) for one in wrappers]
    unused |= not followers or any(one.finds_unused for one in followers)
    first = FirstWeights(optimizer, len(wrappers))
    if current.own_job:
        unused = any(gather_values(current.world, unused, "attach"))  # Some may have no DDP.
        all_reduces = chosen.needs.replicated or settled.is_auto_method
        _begin_alike(whole, first, unused and all_reduces)
    if isinstance(session.started("torch"), torchrun.Backend):
        # Groups of its own, since ranks may order the operations of two optimizers differently.
        current.process_sets["torch"] = torchrun.own_set(current.cluster.nodes)
        current.host_ranks.pop("torch", None)
        if settled.is_auto_method and current.may_use_host:
            mine = any(p.is_cpu for _, p in named), bool(running())
            on_cpu, has_others = map(
                any, zip(*gather_values(current.world, mine, "attach"), strict=True)
            )
            all_ranks = torchrun.set_of_all_ranks(for_cpu=on_cpu, is_first=not has_others)
            current.host_ranks["torch"] = HostRanks("torch.distributed", all_ranks)
        if len(current.cluster.flat.nodes) > len(current.cluster.nodes) and any(
            dtensors.is_dtensor(p) for _, p in named
        ):
            current.shard_set = torchrun.own_set(counterparts(current) or current.cluster.nodes)
    reduction = ReductionOptions(
        NoneCompressor,
        backward_passes_per_step,
        horovod.Average,
        as_ddp=True,
        find_unused_parameters=unused,
    )
    how = reduction, method, segments, weight_copies, options
    gossip = distribute(Attached, optimizer, named, offered, *how)
    gossip._follow(whole, followers)
    # A gradient that only some ranks compute begins its reduction at different points of backward.
    if unused and any(isinstance(one, torch.nn.SyncBatchNorm) for one in whole.modules()):
        gossip._training.reduction.beside_collectives = True
        gossip._model.host.collectives = None
    if current.own_job:
        gossip._check_data([p for _, p in named], optimizer)
        gossip._check_start(first)
    return gossip


def _overruled(kind: str, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``"options"`` or ``"typed options"`` of ``run`` that ``attach`` has not got."""
    of_run = current_task().get(kind, {})
    names = of_run.keys() - {"node_size", "sites", "on_node_loss", "backward_passes_per_step"}
    names.discard("same_batch")
    return {name: of_run[name] for name in sorted(names) if given.get(name) != of_run[name]}


def _warn_of_unused_options(given: Mapping[str, Any]) -> None:
    """Under ``run``, name the options of its command line that the script's own call overrules."""
    if unused := _overruled("typed options", given):
        messages.warn(
            "unused options",
            f"run was given {', '.join(f'{name}={unused[name]}' for name in unused)}, which has "
            "no effect, because the script calls attach with options of its own. Change them "
            "there.",
            where="rank_0",
        )


def _begin_alike(model: Module, first: FirstWeights, agrees_on_unused: bool) -> None:
    """Give all machines the same weights, as DDP's constructor does inside one."""
    session.current().collectives.require_equal({"find_unused_parameters": agrees_on_unused})
    common = everywhere(session.current().world, "attach")
    trained = [one.parameters.names for one in trainings(common)]
    if not any(p in names for p in model.parameters() for names in trained):
        first.broadcast(model)


class Attached(TorchGossip):
    """What ``attach`` returns: ``optimizer.gossip``, which also knows the model."""

    _has_merged = False
    _first_weights: weakref.ref[FirstWeights] | None = None
    _more_parts: Callable[[dict[str, Any]], dict[str, Any]] = dict
    """Adds to the script's objects those that a library knows to belong to the loop."""

    def _follow(self, module: Module, followers: Sequence[Follower]) -> None:
        self._module = module
        for follower in followers:
            follower.add(self._training.reduction)

    def _check_data(self, trained: list[torch.Tensor], optimizer: torch.optim.Optimizer) -> None:
        if setting("CHECKS") == "on":
            self._data_check = EqualDataCheck(
                session.current(), self._model.number, trained, optimizer
            )

    def _check_start(self, first: FirstWeights) -> None:
        self._first_weights = weakref.ref(first)
        self._model.at_next_reduction[START_CHECK] = lambda model: first.require_same_step(
            model.engine.number
        )
        self._model.first_meeting.forget()  # The weights begin alike, so nothing is taken back.

    def steps(self, stop: int, start: int = 0, **state: Any) -> Steps:
        """Return the steps of the training loop, as ``range(start, stop)`` does; all ranks call.

        Call it right before the loop, and take up your data at the result's ``start``. If the
        machines name different first steps, all get the model, optimizer, ``state`` and step of the
        furthest. With ``GOSSIP_HVD_MEET``, a machine that has been lost and is started again waits
        here, gets the same from the running job, and joins it between two steps.

        Args:
            stop: the step after the last one.
            start: the first step of this machine, such as the one after its checkpoint.
            state: further objects with a ``state_dict``, such as ``schedule=schedule``.

        Raises:
            ConfigError: if the schedule is missing, or if the machines differ in ``stop`` or in
                their models.
        """
        for name, part in state.items():
            if not has_state(part):
                raise ConfigError(f"steps: {name} has no state_dict and load_state_dict.")
        parts = self._saved()
        for i, other in _all_attached().items():
            known = [*map(id, parts.values())]
            parts |= {f"{name} {i}": v for name, v in other._saved().items() if id(v) not in known}
        return Steps(start, stop, TorchLoopState(parts | self._more_parts(state)))

    def broadcast_parameters(self, root_rank: int = 0) -> None:
        """Give all ranks the weights and buffers of one; all ranks must call.

        Only tensors whose hashes differ are sent. So after ``DistributedDataParallel(model,
        init_sync=False)``, a pretrained model that every machine has loaded does not travel.
        Before training on machines that meet by address, the weights of one that is further win.
        """
        if first := self._first_weights and self._first_weights():
            first.broadcast(self._module, root_rank)
        else:
            broadcast_differing(self._module.state_dict(), root_rank)

    def average_parameters(self, *, buffers: Any = "auto", **options: Any) -> None:
        """Give all ranks the same model; arguments as for ``hvd.average_parameters``. All call."""
        if not {*self._module.parameters()}.issuperset(self._training.parameters.names):
            super().average_parameters(**options)
        averaging.average_parameters(self._module, buffers=buffers, **options)
        current = session.current()
        is_own_loop = is_under_run() and not sample_weight_of(current).offers_same_batch
        differed = len(current.cluster.nodes) > 1 and not self.method.needs.replicated
        if is_own_loop and differed and not self._has_merged:
            messages.warn(
                "moving average",
                "Warning: average_parameters merges only the model. If the loop keeps a moving "
                "average of the weights, that differs a little between the machines: take the "
                "files of one machine.",
                where="machine",
            )
        self._has_merged = True

    def save_checkpoint(self, directory: str | Path, **options: Any) -> Path:
        """``hvd.save_checkpoint`` with all attached optimizers and their models; all ranks call.

        Pass ``optimizer`` to save only that, with this model or with the one that you pass.
        """
        models, optimizers = self._targets(options)
        return checkpoint.save_checkpoint(
            directory, whole=False, **options | {"model": models, "optimizer": optimizers}
        )

    def restore(
        self, directory: str | Path, *, merge: bool = False, **given: Any
    ) -> checkpoint.Restored | None:
        """``hvd.restore`` with the ``model`` and ``optimizer`` of ``save_checkpoint``; all call."""
        if unknown := given.keys() - {"model", "optimizer"}:
            raise TypeError(f"restore() got an unexpected keyword argument {min(unknown)!r}")
        return checkpoint.restore_into(directory, partial(self._targets, given), merge, whole=False)

    def _targets(
        self, given: Mapping[str, Any], saved: Collection[str] | None = None
    ) -> checkpoint.Targets:
        """Return what a checkpoint is to hold, or what one with these optimizers is loaded into.

        The optimizer that saves has the name ``""``, and the others their numbers among all.
        """
        every = {"": self} if "optimizer" in given else _all_attached()
        own = next((name for name, one in every.items() if one is self), "")
        absent = every.keys() - set(saved or ())
        if saved is not None and len(saved) == len(every) and len(absent) == 1:
            (own,) = absent  # It has saved, which another one than this may have done.
        named = {"": every.pop(own, self)} | every
        if saved is not None and "optimizer" not in given:
            if len(saved) != len(named):
                messages.warn(
                    "other optimizers",
                    f"the checkpoint holds {len(saved)} attached optimizers, and the job has "
                    f"{len(named)}. Only those that both have are restored, with their models.",
                    where="rank_0",
                    once_for=self,
                )
            named = {name: one for name, one in named.items() if name == "" or name in saved}
        models = {one._module: name for name, one in reversed(named.items())}
        optimizers = {name: one._training.optimizer.itself for name, one in named.items()}
        return (
            checkpoint.by_name(given.get("model", {name: m for m, name in models.items()})),
            checkpoint.by_name(given.get("optimizer", optimizers)),
        )

    def _saved(self) -> dict[str, Any]:
        return {"model": self._module, "optimizer": self._training.optimizer.itself}


def _all_attached() -> dict[str, Attached]:
    """Return what ``attach`` has returned and the program still has, numbered from ``"0"``."""
    collect_dropped_models()
    found = (getattr(one.optimizer.found(), "gossip", None) for one in trainings(running()))
    return {f"{i}": one for i, one in enumerate(one for one in found if isinstance(one, Attached))}


class NoneCompressor:
    """Leaves gradients as they are, like Horovod's class of this name."""

    compress = staticmethod(lambda tensor: (tensor, None))
    decompress = staticmethod(lambda tensor, _: tensor)


def _is_trained_batch_norm(module: Module) -> bool:
    return isinstance(module, _BatchNorm) and all(p.requires_grad for p in module.parameters())


def _is_ddp(module: Module) -> bool:
    return isinstance(module, DistributedDataParallel)


def _unwrapped(module: Any) -> Module:
    """The model without its wrappers, so that its names are those of a plain one."""
    if isinstance(module, DistributedDataParallel | torch.nn.DataParallel):
        return _unwrapped(module.module)
    for name in ("_orig_mod", "_forward_module"):  # of torch.compile, and of Lightning Fabric
        if name in module._modules:
            return _unwrapped(module._modules[name])
    inner: Module = module
    return inner

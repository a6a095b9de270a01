"""``GossipAccelerator`` replaces ``Accelerator`` under ``horovodrun`` or ``launch``, without DDP.

Its programs, like those of ``Trainer`` and ``GossipStrategy``, expect an unwrapped model, Horovod's
zeros for unused gradients, and jobs that lose nodes. It looks for optimizers that were not prepared
at its first backward pass, and meets later ones in PyTorch's global step hook.
"""

from __future__ import annotations

import gc
import os
import weakref
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from dataclasses import replace
from functools import cache, partial, wraps
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.data_loader import SeedableRandomSampler, get_sampler
from accelerate.local_sgd import LocalSGD
from accelerate.state import AcceleratorState, PartialState
from accelerate.utils import DataLoaderConfiguration, DistributedType, recursively_apply
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import IterableDataset, RandomSampler

import gossip_hvd.torch as hvd
from gossip_hvd.adapter.registry import running
from gossip_hvd.job.environment import variables
from gossip_hvd.job.rendezvous import wait_for_all
from gossip_hvd.topology.sites import Sites
from gossip_hvd.torch.core.checks.local_parameters import all_optimizers
from gossip_hvd.torch.core.groups.default_group import init_process_group
from gossip_hvd.torch.core.groups.torchrun import warn
from gossip_hvd.torch.core.hooks.wrapped import is_distributed, weakly
from gossip_hvd.torch.core.model.buffers import broadcast_model
from gossip_hvd.torch.core.step.events import trainings
from gossip_hvd.torch.trainers.accelerate.attaching import without_exchange

SHARDING = ("deepspeed_plugin", "fsdp_plugin", "megatron_lm_plugin", "parallelism_config")
"""Arguments of ``Accelerator`` that divide the model among ranks."""


class GossipAccelerator(Accelerator):  # type: ignore[misc]
    """An ``Accelerator`` that trains by gossip; create it before any other object of Accelerate.

    ``save_model`` and ``save_state`` save rank 0's replica; all ranks must call them.

    Args:
        horovod_scope: argument of ``hvd.init``, which is called if that has not happened yet.
        node_size: argument of ``hvd.init``.
        sites: argument of ``hvd.init``.
        gossip: arguments of ``DistributedOptimizer``, such as ``{"method": "crossover"}``.
        arguments: arguments of ``Accelerator``.

    Raises:
        ConfigError: if the program's own ``torch.distributed`` group has other ranks than the job.

    Example:
        >>> from gossip_hvd.torch.accelerate import GossipAccelerator
        >>> accelerator = GossipAccelerator(gossip={"method": "crossover"})
        >>> model = torch.nn.Linear(3, 2)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> model, optimizer = accelerator.prepare(model, optimizer)
        >>> accelerator.backward(model(torch.ones(8, 3, device=accelerator.device)).sum())
    """

    dataloader_config: DataLoaderConfiguration

    def __init__(
        self,
        *,
        horovod_scope: str | None = None,
        node_size: int | None = None,
        sites: Sites | None = None,
        gossip: dict[str, Any] | None = None,
        **arguments: Any,
    ) -> None:
        if not hvd.is_initialized():
            hvd.init(horovod_scope=horovod_scope, node_size=node_size, sites=sites)
        if arguments.get("dataloader_config") is None:
            arguments["dataloader_config"] = DataLoaderConfiguration(use_seedable_sampler=True)
        for name in SHARDING:
            if arguments.pop(name, None):
                warn(f"{name} has no effect: with gossip every rank holds the whole model.")
        with job_in_states():
            super().__init__(**arguments)
        self._begin(gossip)

    def _begin(self, gossip: dict[str, Any] | None) -> None:
        """What this class adds to an ``Accelerator`` that is initialized."""
        self._gossip = dict(gossip or {})
        self._foreign: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._has_new_model = False
        weakref.finalize(self, register_optimizer_step_pre_hook(weakly(self._adopt)).remove)
        _turn_off_local_sgd()
        # Accelerate would dispatch an IterableDataset from rank 0, for which all wait in each step.
        config = self.dataloader_config
        self.dataloader_config = replace(config, dispatch_batches=bool(config.dispatch_batches))
        # It only saves memory of sharded models, and would cost an exchange for each batch.
        self.gradient_state.plugin_kwargs.pop("sync_each_batch", None)

    def prepare(self, *args: Any, device_placement: Any = None) -> Any:
        """Prepare models, optimizers, data loaders and schedulers, given in any order."""
        placements = [None] * len(args) if device_placement is None else device_placement
        if len(args) < 2 or len(placements) != len(args):
            return super().prepare(*args, device_placement=device_placement)
        # Models come first: an optimizer needs its parameters' names and final device.
        order = sorted(range(len(args)), key=lambda i: not isinstance(args[i], torch.nn.Module))
        prepared = super().prepare(
            *(args[i] for i in order), device_placement=[placements[i] for i in order]
        )
        return tuple(prepared[order.index(i)] for i in range(len(args)))

    def prepare_model(self, model: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
        """Prepare a model without ``DistributedDataParallel``, and load the weights of rank 0."""
        # All that the evaluation mode leaves out is the wrapper.
        prepared = super().prepare_model(model, *args[:1], **{**kwargs, "evaluation_mode": True})
        broadcast_model(model)
        self._foreign.clear()
        self._has_new_model = True
        return prepared

    def prepare_optimizer(
        self, optimizer: torch.optim.Optimizer, device_placement: Any = None
    ) -> Any:
        """Distribute an optimizer; its segments follow the model's blocks if that is prepared."""
        if not getattr(optimizer, "_is_accelerate_prepared", False):
            if self.device_placement if device_placement is None else device_placement:
                # A model that is prepared later must find its parameters on the device.
                for p in _parameters(optimizer) if not self._names(optimizer) else ():
                    if p.is_cpu:
                        p.data = p.data.to(self.device)
            self._distribute(optimizer)
        return super().prepare_optimizer(optimizer, device_placement)

    def _names(self, optimizer: torch.optim.Optimizer) -> list[tuple[str, torch.Tensor]]:
        """The optimizer's parameters that belong to prepared models."""
        trained = set(_parameters(optimizer))
        models = enumerate(self._models)
        return [(f"{i}.{n}", p) for i, m in models for n, p in m.named_parameters() if p in trained]

    def _distribute(self, optimizer: torch.optim.Optimizer) -> None:
        if not is_distributed(optimizer):
            named = self._names(optimizer)
            all_named = len(named) == len(set(_parameters(optimizer)))
            of_ddp = self.ddp_handler
            unused = bool(of_ddp and (of_ddp.find_unused_parameters or of_ddp.static_graph))
            options: dict[str, Any] = {"find_unused_parameters": unused, **self._gossip}
            hvd.DistributedOptimizer(optimizer, named if all_named else None, **options)

    def _find_optimizers(self) -> None:
        """As under DDP, a program need not prepare its optimizers; PyTorch has no list of them."""
        due, self._has_new_model = self._has_new_model and not self._optimizers, False
        if due and _lack_gossip(every := [p for m in self._models for p in m.parameters()]):
            gc.collect()  # All ranks must find the same ones.
            found = [one for one in all_optimizers() if hasattr(one, "_optimizer_step_pre_hooks")]
            owners = Counter(p for one in found for p in set(_parameters(one)))
            sole = (one for one in found if all(owners[p] == 1 for p in _parameters(one)))
            owner = {p: one for one in sole for p in _parameters(one) if p.requires_grad}
            for optimizer in dict.fromkeys(owner[p] for p in every if p in owner):
                self._distribute(optimizer)

    def _adopt(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Before any optimizer's step: distribute one that was neither prepared nor found."""
        if is_distributed(optimizer) or self._foreign.get(optimizer) == len(optimizer.param_groups):
            return
        if not (named := self._names(optimizer)):
            self._foreign[optimizer] = len(optimizer.param_groups)
        elif _lack_gossip(p for _, p in named):
            warn(
                f"{type(optimizer).__name__} was not prepared, so clipping before its first step "
                "has seen one rank's gradient. Pass it to accelerator.prepare."
            )
            self._distribute(optimizer)

    def backward(self, loss: torch.Tensor, **kwargs: Any) -> None:
        """Compute gradients, and average them unless they are being accumulated."""
        self._find_optimizers()
        super().backward(loss, **kwargs)

    def prepare_data_loader(self, data_loader: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Divide a data loader's batches among ranks, all in the same random order.

        Every rank reads an ``IterableDataset`` completely and keeps its share, so the samples and
        their order must be the same on all ranks.
        """
        config = self.dataloader_config
        if (
            hasattr(getattr(data_loader, "dataset", None), "n_shards")
            and not config.dispatch_batches
        ):
            data_loader = copy(data_loader)
            vars(data_loader)["dataset"] = _WholeStream(data_loader.dataset)
        # The seedable sampler replaces a RandomSampler only. Without that option, Accelerate gives
        # other random samplers one generator for all ranks.
        if not isinstance(get_sampler(data_loader), RandomSampler):
            self.dataloader_config = replace(config, use_seedable_sampler=False)
        try:
            prepared = super().prepare_data_loader(data_loader, *args, **kwargs)
        finally:
            self.dataloader_config = config
        sampler = get_sampler(prepared)
        if isinstance(sampler, SeedableRandomSampler):
            sampler.initial_seed = hvd.broadcast_object(sampler.initial_seed)
        generator = getattr(prepared, "synchronized_generator", None)
        if generator is not None:
            generator.set_state(hvd.broadcast_object(generator.get_state()))
        return prepared

    @contextmanager
    def no_sync(self, model: Any) -> Iterator[None]:
        """Let the optimizers of this model accumulate gradients without averaging them."""
        self._find_optimizers()
        with without_exchange(model):
            yield

    @contextmanager
    def join_uneven_inputs(
        self, joinables: Any, even_batches: bool | None = None
    ) -> Iterator[None]:
        """Let ranks train on different numbers of batches: the block ends with ``hvd.join``."""
        with ExitStack() as stack:
            for loader in self._dataloaders if even_batches is not None else ():
                if hasattr(loader.batch_sampler, "even_batches"):
                    shard = loader.batch_sampler
                    stack.callback(setattr, shard, "even_batches", shard.even_batches)
                    shard.even_batches = even_batches
            yield
            if not (self.even_batches if even_batches is None else even_batches):
                hvd.join()

    def load_state(self, *args: Any, **kwargs: Any) -> Any:
        """Load what ``save_state`` has saved; all ranks must call this."""
        for optimizer in self._optimizers:
            optimizer.optimizer.gossip.drain()
        return super().load_state(*args, **kwargs)

    def wait_for_everyone(self) -> None:
        """Wait for all ranks, for at most ``GOSSIP_HVD_SHUTDOWN_TIMEOUT`` seconds."""
        wait_for_all("wait_for_everyone")

    @contextmanager
    def main_process_first(self) -> Iterator[None]:
        """Rank 0 runs the block first, then all others."""
        with in_two_turns(self.is_main_process):
            yield

    @contextmanager
    def local_main_process_first(self) -> Iterator[None]:
        """The first rank of every host runs the block first, then all others."""
        with in_two_turns(self.is_local_main_process):
            yield

    def gather(self, tensor: Any) -> Any:
        """Put the rows of all ranks together, for tensors in nested lists, tuples and dicts."""
        return _each(lambda t: hvd.allgather(t if t.dim() else t.unsqueeze(0)), tensor)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """The ``"sum"``, ``"mean"`` or ``"max"`` over all ranks; ``"none"`` changes nothing."""
        if reduction == "none":
            return tensor
        op = {"sum": hvd.Sum, "mean": hvd.Average, "max": hvd.Max}[reduction]
        return _each(partial(hvd.allreduce, op=op, prescale_factor=scale), tensor)

    def end_training(self) -> None:
        """Close trackers and wait for all ranks."""
        super().end_training()
        _tell_all_states()  # Accelerate has destroyed the group, and the program may go on.
        wait_for_all("end_training")


class _WholeStream(IterableDataset[Any]):
    """Hides that a stream has files: Accelerate would deal them out, whatever their sizes."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __iter__(self) -> Iterator[Any]:
        return iter(self._stream)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._stream, name)


@contextmanager
def job_in_states() -> Iterator[None]:
    """Within it, Accelerate's states find a process group; afterwards they know the job."""
    if PartialState._shared_state:
        if PartialState().distributed_type == DistributedType.NO and hvd.size() > 1:
            warn(
                "a PartialState or Accelerator that was created earlier took every rank for the "
                "only process. Create GossipAccelerator or TrainingArguments before it."
            )
        _tell_all_states()
    if hvd.size() > 1:
        init_process_group()
    # On several hosts Accelerate insists on an address, also if there is a group.
    with variables({"MASTER_ADDR": os.environ.get("MASTER_ADDR", "localhost")}):
        yield
    _tell_all_states()


def tell_ranks(state: Any) -> None:
    """Give this job's ranks, this rank's GPU and a process group to a state of Accelerate."""
    state.num_processes, state.process_index = hvd.size(), hvd.rank()
    state.local_process_index = hvd.local_rank()
    on_gpu = state.device.type == "cuda"
    if on_gpu:  # A batch system may show each rank its own GPU only.
        state.device = torch.device("cuda", hvd.local_rank() % torch.cuda.device_count())
        torch.cuda.set_device(state.device)
    if hvd.size() > 1:
        init_process_group(on_resize=_tell_all_states)
        state.backend = torch.distributed.get_backend()
        state.distributed_type = DistributedType.MULTI_GPU if on_gpu else DistributedType.MULTI_CPU


def _tell_all_states() -> None:
    for kind in (PartialState, AcceleratorState):
        if kind._shared_state:
            tell_ranks(kind())


@cache
def _turn_off_local_sgd() -> None:
    """Accelerate's ``LocalSGD`` needs ``DistributedDataParallel``, and has no hook."""
    init = LocalSGD.__init__

    @wraps(init)
    def wrapped(self: Any, accelerator: Any, *args: Any, **kwargs: Any) -> None:
        init(self, accelerator, *args, **kwargs)
        if self.enabled and isinstance(accelerator, GossipAccelerator):
            self.enabled = False
            warn(
                "Accelerate's LocalSGD has no effect. Use GossipAccelerator(gossip={'method': "
                f"'local_sgd', 'period': {self.local_sgd_steps}}})."
            )

    LocalSGD.__init__ = wrapped


def _parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _lack_gossip(parameters: Iterable[torch.Tensor]) -> bool:
    """Whether one of them gets a gradient that nobody averages."""
    gossiped = {p for one in trainings(running()) for p in one.parameters.names}
    return any(p.requires_grad and p not in gossiped for p in parameters)


_each = partial(recursively_apply, error_on_other_type=True)
"""Applies a function to all tensors in nested lists, tuples and mappings."""


@contextmanager
def in_two_turns(first: bool) -> Iterator[None]:
    """Ranks with ``first`` run the block, however long it takes, then the others; all enter it."""
    if not first:
        wait_for_all("main_process_first", timeout=False)
    yield
    if first:
        wait_for_all("main_process_first")

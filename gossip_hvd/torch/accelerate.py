"""``GossipAccelerator``: gossip training for Accelerate; needs the extra ``accelerate``.

    accelerator = GossipAccelerator(gossip={"method": "crossover"})      # was: Accelerator()

Start the program with ``horovodrun -np N`` or ``mpirun``, not with ``accelerate launch``.
Accelerate gets the job's ranks and a ``torch.distributed`` group of them, so it behaves as under
its own launcher, except that no model is wrapped in ``DistributedDataParallel``.
"""

from __future__ import annotations

__all__ = ["GossipAccelerator"]

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import wraps
from typing import Any
from unittest.mock import patch

import torch
from accelerate import Accelerator
from accelerate.data_loader import SeedableRandomSampler, get_sampler
from accelerate.local_sgd import LocalSGD
from accelerate.state import AcceleratorState, PartialState
from accelerate.utils import DataLoaderConfiguration, DistributedType, recursively_apply
from torch.utils.data import RandomSampler

import gossip_hvd.torch as hvd
from gossip_hvd.topology.sites import Sites
from gossip_hvd.torch.buffers import broadcast_model
from gossip_hvd.torch.distributed import init_process_group, wait_for_all

log = logging.getLogger("gossip_hvd")

SHARDING = ("deepspeed_plugin", "fsdp_plugin", "megatron_lm_plugin", "parallelism_config")
"""Arguments of ``Accelerator`` that divide the model among ranks."""

LAUNCHER_PREFIXES = ("OMPI_COMM_WORLD_", "PMI_", "MV2_COMM_WORLD_", "MPI_LOCAL")
LAUNCHER_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
"""Environment variables that make Accelerate start torch.distributed."""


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
        self._gossip = dict(gossip or {})
        arguments["dataloader_config"] = _loader_config(arguments.get("dataloader_config"))
        for name in SHARDING:
            if arguments.pop(name, None):
                _warn(f"{name} has no effect: with gossip every rank holds the whole model.")
        with job_in_states():
            super().__init__(**arguments)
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
        return prepared

    def prepare_optimizer(
        self, optimizer: torch.optim.Optimizer, device_placement: Any = None
    ) -> Any:
        """Distribute an optimizer; its segments follow the model's blocks if that is prepared."""
        if not getattr(optimizer, "_is_accelerate_prepared", False):
            trained = {id(p) for group in optimizer.param_groups for p in group["params"]}
            named = [
                (f"{i}.{name}", p)
                for i, model in enumerate(self._models)
                for name, p in model.named_parameters()
                if id(p) in trained
            ]
            all_named = len(named) == len(trained)
            if self.device_placement if device_placement is None else device_placement:
                # A model that is prepared later must find its parameters on the device.
                for p in (p for group in optimizer.param_groups for p in group["params"]):
                    if p.is_cpu and not named:
                        p.data = p.data.to(self.device)
            hvd.DistributedOptimizer(optimizer, named if all_named else None, **self._gossip)
        return super().prepare_optimizer(optimizer, device_placement)

    def prepare_data_loader(self, *args: Any, **kwargs: Any) -> Any:
        """Divide a data loader's batches among ranks, all in the same random order.

        Every rank reads an ``IterableDataset`` completely and keeps its share, so the samples and
        their order must be the same on all ranks.
        """
        # The seedable sampler replaces a RandomSampler only. Without that option, Accelerate gives
        # other random samplers one generator for all ranks.
        loader = args[0] if args else kwargs["data_loader"]
        seedable = self.use_seedable_sampler and isinstance(get_sampler(loader), RandomSampler)
        with patch.object(self.dataloader_config, "use_seedable_sampler", seedable):
            prepared = super().prepare_data_loader(*args, **kwargs)
        sampler = get_sampler(prepared)
        if isinstance(sampler, SeedableRandomSampler):
            sampler.initial_seed = hvd.broadcast_object(sampler.initial_seed)
        generator = getattr(prepared, "synchronized_generator", None)
        if generator is not None:
            generator.set_state(hvd.broadcast_object(generator.get_state()))
        return prepared

    @contextmanager
    def no_sync(self, model: Any) -> Iterator[None]:
        """Let backward passes accumulate gradients without averaging them."""
        with ExitStack() as stack:
            for optimizer in self._optimizers:
                stack.enter_context(optimizer.optimizer.gossip.no_sync())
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
                    stack.enter_context(patch.object(shard, "even_batches", even_batches))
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

        def gathered(t: torch.Tensor) -> torch.Tensor:
            return hvd.allgather(t.unsqueeze(0) if t.dim() == 0 else t)

        return _each(gathered, tensor)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Like ``gather``, but without the samples that only filled up the last batch.

        Lists of other objects are joined to one list, as Accelerate does.
        """
        as_objects = use_gather_object or not _only_tensors(input_data)
        gathered: Any
        if as_objects:
            gathered = [item for part in hvd.allgather_object(input_data) for item in part]
        else:
            gathered = self.gather(input_data)
        count = self.gradient_state.remainder
        if self.gradient_state.end_of_dataloader and count > 0:
            return gathered[:count] if as_objects else _each(lambda t: t[:count], gathered)
        return gathered

    def pad_across_processes(
        self, tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False
    ) -> Any:
        """Pad tensors in one dimension to the length of the longest of all ranks.

        Args:
            tensor: a tensor, or tensors in nested lists, tuples and dicts. Tensors without this
                dimension, and nested tensors, are returned unchanged.
            dim: the dimension.
            pad_index: the value of the padding.
            pad_first: whether the padding comes first instead of last.
        """

        def padded(t: torch.Tensor) -> torch.Tensor:
            if t.is_nested or not -t.dim() <= dim < t.dim():
                return t
            shape = list(t.shape)
            length = torch.tensor([shape[dim]], dtype=torch.int64, device="cpu")
            longest = int(hvd.allreduce(length, op=hvd.Max))
            if longest == shape[dim]:
                return t
            shape[dim] = longest - shape[dim]
            padding = t.new_full(shape, pad_index)
            return torch.cat([padding, t] if pad_first else [t, padding], dim)

        return _each(padded, tensor)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """The ``"sum"``, ``"mean"`` or ``"max"`` over all ranks; ``"none"`` changes nothing."""
        if reduction == "none":
            return tensor
        op = {"sum": hvd.Sum, "mean": hvd.Average, "max": hvd.Max}[reduction]

        def reduced(t: torch.Tensor) -> Any:
            return hvd.allreduce(t, op=op, prescale_factor=scale)

        return _each(reduced, tensor)

    def end_training(self) -> None:
        """Close trackers and wait for all ranks."""
        super().end_training()
        _tell_all_states()  # Accelerate has destroyed the group, and the program may go on.
        wait_for_all("end_training")


@contextmanager
def job_in_states() -> Iterator[None]:
    """Within it, Accelerate's states get the job's ranks and start no backend of their own."""
    if PartialState._shared_state:
        if PartialState().distributed_type == DistributedType.NO and hvd.size() > 1:
            _warn(
                "a PartialState or Accelerator that was created earlier took every rank for the "
                "only process. Create GossipAccelerator or TrainingArguments before it."
            )
        _tell_all_states()
    original = PartialState.__init__

    def init(state: Any, *args: Any, **kwargs: Any) -> None:
        is_new = not PartialState._shared_state
        with hidden_launcher():
            original(state, *args, **kwargs)
        if is_new:
            tell_ranks(state)

    with patch.object(PartialState, "__init__", init):
        yield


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


def _warn(text: str) -> None:
    if hvd.rank() == 0:
        log.warning("gossip_hvd: %s", text)


def _without_gossip(init: Callable[..., None]) -> Callable[..., None]:
    """Turn Accelerate's ``LocalSGD`` off under gossip: it needs ``DistributedDataParallel``."""

    @wraps(init)
    def wrapped(self: Any, accelerator: Any, *args: Any, **kwargs: Any) -> None:
        init(self, accelerator, *args, **kwargs)
        if self.enabled and isinstance(accelerator, GossipAccelerator):
            self.enabled = False
            _warn(
                "Accelerate's LocalSGD has no effect. Use GossipAccelerator(gossip={'method': "
                f"'local_sgd', 'period': {self.local_sgd_steps}}})."
            )

    return wrapped


LocalSGD.__init__ = _without_gossip(LocalSGD.__init__)


def _each(function: Callable[[torch.Tensor], torch.Tensor], data: Any) -> Any:
    """Apply a function to all tensors in nested lists, tuples and mappings.

    Raises:
        TypeError: for anything that is not a tensor.
    """
    return recursively_apply(function, data, error_on_other_type=True)


def _only_tensors(data: Any) -> bool:
    try:
        _each(lambda t: t, data)
    except TypeError:
        return False
    return True


@contextmanager
def in_two_turns(first: bool) -> Iterator[None]:
    """Ranks with ``first`` run the block, however long it takes, then the others; all enter it."""
    if not first:
        wait_for_all("main_process_first", timeout=False)
    yield
    if first:
        wait_for_all("main_process_first")


def _loader_config(given: DataLoaderConfiguration | None) -> DataLoaderConfiguration:
    """The configuration of data loaders; by default each rank reads its own batches.

    Accelerate would dispatch an ``IterableDataset`` from rank 0, for which all wait in every step.
    """
    config = given or DataLoaderConfiguration(use_seedable_sampler=True)
    return replace(config, dispatch_batches=bool(config.dispatch_batches))


@contextmanager
def hidden_launcher() -> Iterator[None]:
    """Remove the variables that make Accelerate start torch.distributed, for a moment."""
    hidden = {
        key: value
        for key, value in os.environ.items()
        if key.startswith(LAUNCHER_PREFIXES) or key in LAUNCHER_VARIABLES
    }
    for key in hidden:
        del os.environ[key]
    try:
        yield
    finally:
        os.environ.update(hidden)

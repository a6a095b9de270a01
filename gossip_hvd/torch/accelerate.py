"""``GossipAccelerator``: gossip training for Accelerate; needs the extra ``accelerate``.

    accelerator = GossipAccelerator(gossip={"method": "crossover"})      # was: Accelerator()

Start the program with ``horovodrun -np N`` or ``mpirun``, not with ``accelerate launch``.
Accelerate itself believes that it runs in a single process. This module gives it the ranks, divides
the data among them, and does all communication.
"""

from __future__ import annotations

__all__ = ["GossipAccelerator"]

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import torch
from accelerate import Accelerator
from accelerate.data_loader import SeedableRandomSampler, get_sampler
from accelerate.state import AcceleratorState, PartialState
from accelerate.utils import DataLoaderConfiguration, recursively_apply

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError

LAUNCHER_PREFIXES = ("OMPI_COMM_WORLD_", "PMI_", "MV2_COMM_WORLD_", "MPI_LOCAL")
LAUNCHER_VARIABLES = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
"""Environment variables that make Accelerate start torch.distributed."""


class GossipAccelerator(Accelerator):  # type: ignore[misc]
    """An ``Accelerator`` that trains by gossip; create it before any other object of Accelerate.

    ``save_model`` and ``save_state`` save rank 0's replica; all ranks must call them.

    Args:
        horovod_scope: argument of ``hvd.init``, which is called if that has not happened yet.
        node_size: argument of ``hvd.init``.
        gossip: arguments of ``DistributedOptimizer``, such as ``{"method": "crossover"}``.
        arguments: arguments of ``Accelerator``.

    Raises:
        ConfigError: for ``dispatch_batches=True``.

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
        gossip: dict[str, Any] | None = None,
        **arguments: Any,
    ) -> None:
        if not hvd.is_initialized():
            hvd.init(horovod_scope=horovod_scope, node_size=node_size)
        self._gossip = dict(gossip or {})
        arguments["dataloader_config"] = _loader_config(arguments.get("dataloader_config"))
        with hidden_launcher():
            super().__init__(**arguments)
        for state in (PartialState(), AcceleratorState()):
            tell_ranks(state)
        if self.device.type == "cuda":
            torch.cuda.set_device(hvd.local_rank())
            PartialState().device = torch.device("cuda", hvd.local_rank())

    def prepare_model(self, model: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
        """Prepare a model, and load the weights of rank 0."""
        prepared = super().prepare_model(model, *args, **kwargs)
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
        return prepared

    def prepare_optimizer(
        self, optimizer: torch.optim.Optimizer, device_placement: Any = None
    ) -> Any:
        """Distribute an optimizer; prepare its model before, or in the same call."""
        if not getattr(optimizer, "_is_accelerate_prepared", False):
            trained = {id(p) for group in optimizer.param_groups for p in group["params"]}
            named = [
                (f"{i}.{name}", p)
                for i, model in enumerate(self._models)
                for name, p in model.named_parameters()
                if id(p) in trained
            ]
            all_named = len(named) == len(trained)
            hvd.DistributedOptimizer(optimizer, named if all_named else None, **self._gossip)
        return super().prepare_optimizer(optimizer, device_placement)

    def prepare_data_loader(self, *args: Any, **kwargs: Any) -> Any:
        """Divide a data loader's batches among ranks, all in the same random order.

        Every rank reads an ``IterableDataset`` completely and keeps its share, so the samples and
        their order must be the same on all ranks.
        """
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

    def load_state(self, *args: Any, **kwargs: Any) -> Any:
        """Load what ``save_state`` has saved; all ranks must call this."""
        for optimizer in self._optimizers:
            optimizer.optimizer.gossip.drain()
        return super().load_state(*args, **kwargs)

    def wait_for_everyone(self) -> None:
        """Wait for all ranks."""
        hvd.barrier()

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
        """Sum or average tensors over all ranks; ``"none"`` returns them unchanged."""
        if reduction == "none":
            return tensor
        op = {"sum": hvd.Sum, "mean": hvd.Average}[reduction]

        def reduced(t: torch.Tensor) -> Any:
            return hvd.allreduce(t, op=op, prescale_factor=scale)

        return _each(reduced, tensor)

    def end_training(self) -> None:
        """Close trackers and wait for all ranks."""
        super().end_training()
        hvd.barrier()


def tell_ranks(state: Any) -> None:
    """Give this job's ranks to a state of Accelerate, which believes that it is alone."""
    state.num_processes, state.process_index = hvd.size(), hvd.rank()
    state.local_process_index = hvd.local_rank()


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
    """Ranks with ``first`` run the block, then the others; all ranks must enter it."""
    if not first:
        hvd.barrier()
    yield
    if first:
        hvd.barrier()


def _loader_config(given: DataLoaderConfiguration | None) -> DataLoaderConfiguration:
    """The configuration of data loaders, in which each rank reads its own batches.

    Raises:
        ConfigError: for ``dispatch_batches=True``: rank 0 would read for all, but Accelerate does
            not know of the other ranks.
    """
    config = given or DataLoaderConfiguration(use_seedable_sampler=True)
    if config.dispatch_batches:
        raise ConfigError(
            "dispatch_batches=True is not supported: each rank reads its own batches. Leave it "
            "out; every rank then reads an IterableDataset completely and keeps its share."
        )
    return replace(config, dispatch_batches=False)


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

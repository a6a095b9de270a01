"""Divides the training data of an Accelerate script among machines that meet by address.

Accelerate counts the ranks of one machine there. So each machine gets its share of the samples,
and Accelerate divides that share as always. Whatever a script computes from ``len(loader)`` and
``accelerator.num_processes``, such as the length of its schedule, then stays right.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sized
from typing import Any

from accelerate import skip_first_batches
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import BatchSampler, DistributedSampler, IterableDataset

from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.data.batch_sampler import DividedBatchSampler
from gossip_hvd.anywhere.data.same_batch_option import wants_same_batch
from gossip_hvd.anywhere.data.same_batch_sampler import SameBatchSampler, batch_sampler_class
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.torch.core.data.epochs import PartOfEpoch, epochs_from, with_batch_sampler


class MachineSampler(PartOfEpoch):
    """Yields this machine's share of each epoch, for a loader that the accelerator prepares.

    Create it on all ranks, after the ``Accelerator``. Machines with more ranks get more samples,
    so that all take equally many steps with one batch size. If the samples cannot be divided
    evenly, a few count twice, as with ``DistributedSampler``.

    Args:
        dataset: the same on all machines.
        shuffle: whether each epoch has another order.
        seed: of the order; equal on all machines.

    Example:
        >>> def training_loader(accelerator, dataset):  # on all ranks
        ...     loader = torch.utils.data.DataLoader(dataset, 16, sampler=MachineSampler(dataset))
        ...     return accelerator.prepare(loader)
    """

    def __init__(self, dataset: Sized, *, shuffle: bool = True, seed: int = 0) -> None:
        facts = f"{len(dataset)} samples, shuffle={shuffle}, seed={seed}"
        rank = ddp.rank()
        size = ddp.size()
        current = session.current()
        current.collectives.require_equal({"the data of MachineSampler": facts})
        sample_weight_of(current).how_to_divide = "Prepare the loader by prepare_divided instead"
        own = current.siblings.allgather(f"{rank}".encode(), "MachineSampler")
        super().__init__(len(dataset), shuffle, seed, [*map(int, own)], size)


def require_equal_batches(accelerator: Any) -> None:
    """Compare the samples of a step in the training loader, if that has a ``MachineSampler``.

    Of several such loaders that are prepared, the first that shuffles is taken for it.

    Raises:
        ConfigError: on every rank, if they differ: a machine would repeat its share of an epoch.
    """
    shards = (getattr(loader, "batch_sampler", None) for loader in accelerator._dataloaders)
    batches: Iterator[Any] = (getattr(shard, "batch_sampler", shard) for shard in shards)
    ours: list[Any] = [
        b for b in batches if type(b) is BatchSampler and isinstance(b.sampler, MachineSampler)
    ]
    ours.sort(key=lambda one: not one.sampler.shuffles)
    mine = ours[0].batch_size * accelerator.gradient_accumulation_steps if ours else 0
    every = session.current().collectives.gather_for_job("the batches of MachineSampler", mine)
    if len(set(every)) > 1:
        raise ConfigError(
            f"MachineSampler needs the same batch size and accumulation on all machines, but their "
            f"ranks have {every} samples in a step. Give them the same, or write "
            "prepare_divided(accelerator, DataLoader(data, batch_size, shuffle=True)) instead."
        )


def prepare_divided(
    accelerator: Any,
    loader: Any,
    *,
    seed: int = 0,
    speed: float | None = None,
    same_batch: bool | None = None,
    divide_passes: bool = False,
) -> Any:
    """Prepare a training loader for machines that differ in batch size, accumulation or speed.

    All ranks call it, in place of ``accelerator.prepare(loader)``. All then take equally many
    optimizer steps, every sample counts once in an epoch, and gradients are weighted by their
    samples. The result's length is the number of this rank's batches. With ``same_batch`` it is
    that of one machine, and the loop gets some rows of every batch, unless passes are divided.

    A line at the start says whether rows or passes are divided. Dividing passes needs a loop with
    ``accelerator.accumulate`` and one optimizer, and without ``endless`` or ``gossip.steps``.

    If dividing rows leaves a GPU with a single row, the first pass shows whether batch norm can
    train on one row. It can on images and sequences, but not after a linear layer or global
    pooling. If it cannot, the machines begin the step again, and divide its passes. The loop still
    sees the batches that were already loaded, but they do not contribute to the step. A compiled
    model runs that pass eagerly; before PyTorch 2.6 it needs ``divide_passes=True`` instead.

    Args:
        accelerator: its ``gradient_accumulation_steps`` are this rank's.
        loader: a ``DataLoader`` of the whole data set. Its ``batch_size`` is this rank's limit.
        seed: of the order of samples; equal on all machines.
        speed: of this rank, where one that declares none has 1; by default ``GOSSIP_HVD_SPEED``.
        same_batch: whether a step has the samples that it would have on one machine, which the
            machines divide by their speeds; by default whether ``run`` has that option.
        divide_passes: with ``same_batch``, whether the machines take whole batches of a loop with
            ``accelerator.accumulate``, as they do anyway if a batch has too few rows. That is right
            for any loss, but the loop gets only this machine's batches, fewer than its length.

    Returns:
        A loader that puts its batches on the accelerator's device.

    Raises:
        ConfigError: for a loader without a ``batch_size`` or a length, or if the data differ.

    Example:
        >>> def training_loader(accelerator, dataset):  # on all ranks
        ...     loader = torch.utils.data.DataLoader(dataset, 16, shuffle=True)
        ...     return prepare_divided(accelerator, loader)
    """
    if type(loader.batch_sampler) is not BatchSampler or isinstance(
        loader.dataset, IterableDataset
    ):
        raise ConfigError(
            "prepare_divided needs a DataLoader with a batch_size, over a data set with a length, "
            "which the accelerator has not prepared."
        )
    if isinstance(sampler := loader.batch_sampler.sampler, MachineSampler | DistributedSampler):
        raise ConfigError(
            f"prepare_divided divides the data itself: give the DataLoader shuffle=True in place "
            f"of its {type(sampler).__name__}."
        )
    ddp.init()
    accumulation = accelerator.gradient_accumulation_steps
    options: dict[str, Any] = {}
    if wants_same_batch(same_batch):
        options = {"passes": accumulation, "divide_passes": divide_passes}
        every = session.current().collectives.gather_for_job("the accumulation", accumulation)
        if len(set(every)) == 1:  # Each batch is divided by itself, so a short step stays short.
            accumulation = 1
    batches = batch_sampler_class(same_batch)(
        sampler,
        loader.batch_sampler.batch_size,
        accumulation=accumulation,
        seed=seed,
        drop_last=loader.batch_sampler.drop_last,
        speed=speed,
        **options,
    )
    if isinstance(batches, SameBatchSampler):
        lookahead = 2 + loader.num_workers * (loader.prefetch_factor or 0)
        _follow_passes(accelerator, batches, lookahead)
    divided = with_batch_sampler(loader, batches, batch_size=None)
    how = {"num_processes": 1, "process_index": 0, "dispatch_batches": False}
    prepared = prepare_data_loader(
        divided, accelerator.device, put_on_device=accelerator.device_placement, **how
    )
    prepared._is_accelerate_prepared = True  # ``accelerator.prepare`` must not divide it again.
    accelerator._dataloaders.append(prepared)
    return prepared


def _follow_passes(accelerator: Any, sampler: SameBatchSampler, lookahead: int) -> None:
    """Let ``accumulate`` end a step with this machine's last pass; it would count all passes."""
    alive = weakref.ref(sampler)
    own_accumulate = accelerator.accumulate

    def zero_grad() -> None:
        accelerator._optimizers[0].optimizer.zero_grad()  # Its wrapper waits for the step's end.

    def accumulate(*models: Any) -> Any:
        if (batches := alive()) is not None:
            is_usual = accelerator.gradient_state.sync_with_dataloader
            is_usual &= len(accelerator._optimizers) == 1
            ends_step = batches.begin_pass(lookahead, is_usual=is_usual, zero_grad=zero_grad)
            if ends_step is not None:
                accelerator.step = accelerator.gradient_accumulation_steps - 1 if ends_step else 0
        return own_accumulate(*models)

    accelerator.accumulate = accumulate


def endless(loader: Any, skip: int = 0) -> Iterator[Any]:
    """Yield the batches of a prepared loader epoch after epoch, for a loop that counts steps.

    Args:
        loader: as ``accelerator.prepare`` has returned it.
        skip: how many batches to leave out, such as ``steps.start``.

    Yields:
        The batches.

    Example:
        >>> def train(gossip, loader):  # on all ranks
        ...     steps = gossip.steps(1000)
        ...     for step, batch in zip(steps, endless(loader, skip=steps.start)):
        ...         pass
    """
    for epoch, done in epochs_from(skip, len(loader)):
        loader.set_epoch(epoch)
        is_divided = isinstance(batches := loader.batch_sampler, SameBatchSampler)
        if is_divided:
            batches.count_batches()
            batches.begin_at(epoch * batches.steps + done // batches.accumulation)
        if is_divided or not done:
            yield from loader
            continue
        for index, batch in enumerate(skip_first_batches(loader, done), done):
            if isinstance(loader.batch_sampler, DividedBatchSampler):
                loader.batch_sampler.training_on(index)
            yield batch

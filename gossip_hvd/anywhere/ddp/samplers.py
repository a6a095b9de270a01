"""Divides data among the ranks of all machines, where ``torch.distributed`` knows only one."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterator, Sized
from typing import Any, cast

from torch.utils import data

from gossip_hvd.anywhere.data.batch_sampler import DividedBatchSampler
from gossip_hvd.anywhere.data.divided_twice import refuse_second_division
from gossip_hvd.anywhere.data.same_batch_sampler import batch_sampler_class
from gossip_hvd.anywhere.ddp.job import rank, size
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.core.data import balanced
from gossip_hvd.torch.core.data.epochs import epochs_from


class DistributedSampler(data.DistributedSampler):  # type: ignore[type-arg]
    """PyTorch's sampler, which divides the data among the ranks of all machines.

    Args:
        dataset: the same on all machines.
        options: ``shuffle``, ``seed`` and ``drop_last``.
    """

    _batches: DividedBatchSampler | None = None

    def __init__(self, dataset: Any, **options: Any) -> None:
        super().__init__(dataset, num_replicas=size(), rank=rank(), **options)

    def batches(
        self,
        batch_size: int,
        *,
        accumulation: int = 1,
        speed: float | None = None,
        same_batch: bool | None = None,
    ) -> DividedBatchSampler:
        """Return a ``batch_sampler`` for machines that differ; all ranks must call.

        The machines may differ in each argument. All take equally many optimizer steps, every
        sample counts once in an epoch, and gradients are weighted by their samples, so the loss
        must be a mean over the batch. Call ``set_epoch`` on this sampler or on the result.

        The result's ``steps`` is the number of optimizer steps in an epoch. Its ``begin_at(step)``
        resumes within an epoch, and its ``endless(step)`` is the batch sampler of a loop that
        counts steps. Keep the speeds when you resume, since they decide which samples a step has.

        Use it for training only, because it counts backward passes to know which batch a gradient
        belongs to. If ``backward_passes_per_step`` differs between the machines, create it before
        you call ``attach``.

        Args:
            batch_size: the most samples of one forward pass on this rank.
            accumulation: how many batches this rank takes for one optimizer step. Divide the loss
                by it.
            speed: of this rank, where one that declares none has 1; by default
                ``GOSSIP_HVD_SPEED``. Slower ranks get smaller batches.
            same_batch: whether a step has the samples that it would have on one machine, which
                the machines divide by their speeds; by default whether ``run`` has that option.

        Raises:
            ConfigError: on every rank, if their data or the options of their samplers differ.
        """
        options = {"shuffle": self.shuffle, "seed": self.seed, "drop_last": self.drop_last}
        self._batches = batch_sampler_class(same_batch)(
            len(cast(Sized, self.dataset)),
            batch_size,
            accumulation=accumulation,
            speed=speed,
            **cast(Any, options),
        )
        self._batches.set_epoch(self.epoch)
        return self._batches

    def __iter__(self) -> Iterator[int]:
        """Yield this rank's indices."""
        refuse_second_division("ddp.DistributedSampler")
        return super().__iter__()

    def set_epoch(self, epoch: int) -> None:
        """Say which epoch the next loop yields, also that over the latest ``batches``."""
        super().set_epoch(epoch)
        if self._batches is not None:
            self._batches.set_epoch(epoch)


class BalancedDataLoader(balanced.BalancedDataLoader):
    """``hvd.BalancedDataLoader``, which calls ``init`` if nobody has; all ranks must create it."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        rank()
        super().__init__(*arguments, **options)


def endless(sampler: data.DistributedSampler[Any], skip: int = 0) -> Iterator[int]:
    """Yield a sampler's indices epoch after epoch, for a loop that counts steps.

    Args:
        sampler: a ``DistributedSampler``; it stays unchanged.
        skip: how many samples of this rank to leave out, such as ``steps.start * batch_size``.
    """
    if isinstance(cast(object, sampler), DividedBatchSampler):
        raise ConfigError("endless counts samples. For a batch sampler, call its endless(step).")
    sampler = copy.copy(sampler)
    for epoch, done in epochs_from(skip, len(sampler)):
        sampler.set_epoch(epoch)
        yield from itertools.islice(sampler, done, None)

"""Divides data among the ranks of all machines, where ``torch.distributed`` knows only one."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Iterator
from typing import Any

from torch.utils import data

from gossip_hvd.torch.ddp.job import rank, size


class DistributedSampler(data.DistributedSampler):  # type: ignore[type-arg]
    """PyTorch's sampler, which divides the data among the ranks of all machines.

    Args:
        dataset: the same on all machines.
        options: ``shuffle``, ``seed`` and ``drop_last``.
    """

    def __init__(self, dataset: Any, **options: Any) -> None:
        super().__init__(dataset, num_replicas=size(), rank=rank(), **options)


def endless(sampler: data.DistributedSampler[Any], skip: int = 0) -> Iterator[int]:
    """Yield a sampler's indices epoch after epoch, for a loop that counts steps.

    Args:
        sampler: a ``DistributedSampler``; it stays unchanged.
        skip: how many samples of this rank to leave out, such as ``steps.start * batch_size``.
    """
    sampler = copy.copy(sampler)
    first, offset = divmod(skip, len(sampler))
    for epoch in itertools.count(first):
        sampler.set_epoch(epoch)
        yield from itertools.islice(sampler, offset if epoch == first else 0, None)

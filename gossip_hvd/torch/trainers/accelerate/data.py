"""Divides the training data of an Accelerate script among machines that meet by address.

Accelerate counts the ranks of one machine there. So each machine gets its share of the samples,
and Accelerate divides that share as always. Whatever a script computes from ``len(loader)`` and
``accelerator.num_processes``, such as the length of its schedule, then stays right.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sized
from typing import Any

import numpy as np
from accelerate import skip_first_batches
from torch.utils.data import Sampler

from gossip_hvd.job import session
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.data.batch_sampler import epoch_order


class MachineSampler(Sampler[int]):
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
        self._length, self._shuffle, self._seed, self.epoch = len(dataset), shuffle, seed, 0
        facts = f"{len(dataset)} samples, shuffle={shuffle}, seed={seed}"
        rank, self._size, current = ddp.rank(), ddp.size(), session.current()
        current.require_equal({"the data of MachineSampler": facts})
        own = current.siblings.allgather(f"{rank}".encode(), "MachineSampler")
        self._ranks = [*map(int, own)]

    def set_epoch(self, epoch: int) -> None:
        """Say which epoch the next loop yields; a prepared loader calls this itself."""
        self.epoch = epoch

    def __len__(self) -> int:
        return math.ceil(self._length / self._size) * len(self._ranks)

    def __iter__(self) -> Iterator[int]:
        order = epoch_order(self._length, self._shuffle, self._seed, self.epoch)
        table = np.resize(order, (math.ceil(self._length / self._size), self._size))
        return iter(table[:, self._ranks].reshape(-1).tolist())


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
    first, offset = divmod(skip, len(loader))
    for epoch in itertools.count(first):
        loader.set_epoch(epoch)
        yield from skip_first_batches(loader, offset) if epoch == first and offset else loader

"""The one way in which all samplers of this library divide an epoch.

An epoch is one order of all samples, which every rank computes alike (``epoch_order``). Ranks with
equal batches take its samples in turn (``PartOfEpoch``). Otherwise a ``Division`` cuts each step
into micro-batches (``micro_batches``). A loop that counts steps goes through ``epochs_from``.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from contextlib import ExitStack
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import Sampler

from gossip_hvd.job.batches.shares import LEAST, Division

Order = NDArray[np.int64]
"""The indices of an epoch's samples, in the order in which all ranks together read them."""


def epoch_order(source: int | Iterable[int], shuffle: bool, seed: int, epoch: int) -> Order:
    """Return the order of an epoch, which depends on these arguments only.

    Args:
        source: the number of samples, or a sampler that yields the indices of all ranks.
        shuffle: whether a number of samples is shuffled; a sampler has its own order.
        seed: also replaces the seeds of PyTorch's generators from which a sampler draws.
        epoch: its number.
    """
    # NumPy keeps the stream of this generator in all versions.
    random = np.random.RandomState([seed % 2**32, epoch])
    if isinstance(source, int | np.integer):
        order = np.arange(source, dtype=np.int64)
        if shuffle:
            random.shuffle(order)
        return order
    if hasattr(source, "set_epoch"):
        source.set_epoch(epoch)
    with ExitStack() as restore:
        for generator in (torch.default_generator, getattr(source, "generator", None)):
            if isinstance(generator, torch.Generator):
                restore.callback(generator.set_state, generator.get_state())
                generator.manual_seed(int(random.randint(2**31)))
        return np.fromiter(source, np.int64)


def epochs_from(position: int, per_epoch: int) -> Iterator[tuple[int, int]]:
    """Yield for ever the number of each epoch, and how many of its items are done already.

    Args:
        position: the items, such as steps or samples, that are done in all epochs together.
        per_epoch: the items of one epoch.
    """
    first, done = divmod(position, per_epoch)
    yield first, done
    for epoch in itertools.count(first + 1):
        yield epoch, 0


def micro_batches(
    order: Order, steps: range, division_of: Callable[[int], Division], rank: int, limit: int
) -> Iterator[list[int]]:
    """Yield the indices of each micro-batch that a rank has in some steps of an epoch.

    An empty one is filled with another rank's sample, and has the weight 0.

    Args:
        order: of the epoch.
        steps: their numbers in the epoch.
        division_of: returns the division of a step, just before its first micro-batch.
        rank: its number in the divisions.
        limit: the rank's largest batch size.
    """
    for step in steps:
        division = division_of(step)
        filler = [int(order[division.span(step).start])] * min(LEAST, limit)
        for places in division.micro_batches(step, rank):
            yield order[places.start : places.stop].tolist() or filler


class PartOfEpoch(Sampler[int]):
    """Yields the samples of some ranks, if all ranks take those of an epoch in turn.

    All ranks get equally many. If the samples cannot be divided evenly, the first count twice.

    Args:
        source, shuffles, seed: see ``epoch_order``.
        ranks: whose samples it yields.
        size: the number of all ranks; by default it yields the whole order.
        drop_last: whether the last samples are left out instead.
    """

    def __init__(
        self,
        source: int | Iterable[int],
        shuffles: bool,
        seed: int,
        ranks: Sequence[int] = (0,),
        size: int = 1,
        drop_last: bool = False,
    ) -> None:
        self.source = source
        self.shuffles = shuffles
        self.seed = seed
        self.drop_last = drop_last
        self.epoch = 0
        self._ranks = [*ranks]
        self._size = size

    def set_epoch(self, epoch: int) -> None:
        """Say which epoch the next loop yields; trainers and prepared loaders do that."""
        self.epoch = epoch

    def __len__(self) -> int:
        length = self.source if isinstance(self.source, int) else len(cast(Sized, self.source))
        return self._turns_in(length) * len(self._ranks)

    def __iter__(self) -> Iterator[int]:
        order = epoch_order(self.source, self.shuffles, self.seed, self.epoch)
        turns = np.resize(order, (self._turns_in(len(order)), self._size))
        return iter(turns[:, self._ranks].reshape(-1).tolist())

    def _turns_in(self, length: int) -> int:
        return length // self._size if self.drop_last else math.ceil(length / self._size)


def with_batch_sampler(loader: Any, batches: Iterable[list[int]], **attributes: Any) -> Any:
    """Return a copy of a ``DataLoader``, also of a subclass, with another batch sampler."""
    copied = copy.copy(loader)
    # A loader refuses to set these attributes once it has been made.
    vars(copied).update(attributes, batch_sampler=batches, _iterator=None)
    return copied

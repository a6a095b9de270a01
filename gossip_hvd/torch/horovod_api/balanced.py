"""``BalancedDataLoader``: a batch sampler that gives slower ranks fewer samples, and its loader.

The sampler runs ahead of the program when workers prefetch. So it is the loader that says which
batch the program has, and with it the weight of the gradients.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Iterator, Mapping, Sized
from numbers import Real
from typing import Any, cast

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

from gossip_hvd.adapter.registry import run_all_pending
from gossip_hvd.adapter.speeds import LEAST, Balance, is_count
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.failures.waits import seconds_waited
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values, require_agreement
from gossip_hvd.job.sample_weight import LOADER
from gossip_hvd.job.shares import weight_of


class BalancedBatchSampler:
    """This rank's indices in each global batch; the batches do not depend on the shares.

    Attributes:
        epoch: its number, which decides the order of samples.
        start: the samples of the epoch that were done before this loop.
        first: the number of this loop's first batch; None unless the loader is starting a loop.
    """

    balance: Balance

    def __init__(self, length: int, batch_size: int, shuffle: bool, drop_last: bool, seed: int):
        self.length, self.batch_size, self.drop_last = length, batch_size, drop_last
        self.shuffle, self.seed, self.rank = shuffle, seed, session.current().world.rank
        self.epoch = self.start = 0
        self.first: int | None = None

    def __len__(self) -> int:
        """The number of batches in a whole epoch."""
        return len(self.starts(0))

    def starts(self, start: int) -> range:
        """Where each global batch begins in the epoch's order."""
        return range(start, self.length - (self.batch_size - 1) * self.drop_last, self.batch_size)

    def shares(self, number: int, begin: int) -> tuple[int, ...]:
        """Every rank's samples in the batch of this number, which begins there."""
        return self.balance.shares(number, min(self.batch_size, self.length - begin))

    def __iter__(self) -> Iterator[list[int]]:
        """The batches of the loop that the loader is starting."""
        if self.first is None:
            raise ConfigError(
                f"the batch sampler of a {LOADER} was put into another loader, which weighs no "
                f"gradients. Iterate over the {LOADER} itself; let no trainer rebuild it."
            )
        return self._batches(self.epoch, enumerate(self.starts(self.start), self.first))

    def _batches(self, epoch: int, batches: Iterator[tuple[int, int]]) -> Iterator[list[int]]:
        order = np.arange(self.length)
        if self.shuffle:  # NumPy keeps the stream of this generator in all versions.
            np.random.RandomState([self.seed % 2**32, epoch]).shuffle(order)
        for number, begin in batches:
            shares = self.shares(number, begin)
            cuts = list(itertools.accumulate(shares, initial=begin))
            mine = order[cuts[self.rank] : cuts[self.rank + 1]]
            # A rank without a share takes the step too: with another rank's sample, and weight 0.
            yield mine.tolist() or [int(order[begin])] * min(LEAST, self.balance.caps[self.rank])


class BalancedDataLoader(DataLoader[Any]):
    """A ``DataLoader`` that divides each global batch among all ranks by their speeds.

    Use it in place of a ``DistributedSampler``; all ranks must create it, and take the same
    batches. Gradients that backward computes while the program has a batch are weighted by its
    samples, so the loss must be a mean over the batch. Each loop is a new epoch, in which every
    sample counts once and all ranks have equally many batches.

    Args:
        dataset: the whole data set, equal on all ranks, with a length and indices.
        batch_size: the samples of all ranks together in one batch.
        shuffle: whether each epoch has another order.
        speed: this rank's speed, in any unit that all ranks use. By default it is measured while
            the program runs, without the time in which the rank waits for others.
        max_batch_size: the most samples that fit into this rank's memory.
        drop_last: whether to leave out a last global batch that is not full.
        seed: of the order of samples; equal on all ranks.
        options: those of ``DataLoader``, such as ``num_workers`` and ``collate_fn``.

    Attributes:
        shares: every rank's samples in the current batch.
        weight: the factor of this rank's gradients in the current batch.
            ``hvd.allreduce(loss * loader.weight)`` is the loss of the global batch.

    Raises:
        ConfigError: on every rank, if arguments differ that must be equal, or if the batch does
            not fit under the ranks' ``max_batch_size``.

    Example:
        >>> loader = hvd.BalancedDataLoader(range(10), batch_size=4, shuffle=False)
        >>> [batch.tolist() for batch in loader]  # with one rank
        [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9]]
    """

    def __init__(
        self,
        dataset: Dataset[Any],
        batch_size: int,
        shuffle: bool = True,
        *,
        speed: float | None = None,
        max_batch_size: int | None = None,
        drop_last: bool = False,
        seed: int = 0,
        **options: Any,
    ) -> None:
        current = self._session = session.current()
        current.keep_nodes(LOADER)
        if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
            raise ConfigError(f"{LOADER} needs a data set with a length and indices.")
        if {"sampler", "batch_sampler"} & options.keys() or not options.get("in_order", True):
            raise ConfigError(f"{LOADER} orders the samples itself: no sampler, no in_order=False.")
        common = len(dataset), batch_size, bool(shuffle), bool(drop_last), seed
        names = "the length of the data set", "batch_size", "shuffle", "drop_last", "seed"
        run_all_pending()
        require_agreement(current.world, LOADER, dict(zip(names, common, strict=True)))
        if not is_count(batch_size):
            raise ConfigError(f"{LOADER}: batch_size={batch_size!r}: expected 1 sample or more.")
        sampler = self._sampler = BalancedBatchSampler(len(dataset), int(batch_size), *common[2:])
        # With the global generator a resumed loop would draw one number more than the first run.
        self._generator = torch.Generator()
        options["generator"] = options.get("generator") or self._generator
        super().__init__(dataset, batch_sampler=cast(Any, sampler), **options)
        ahead = self.num_workers * (self.prefetch_factor or 0)
        sampler.balance = _balance(sampler.batch_size, speed, max_batch_size, ahead)
        self.shares, self.weight = sampler.shares(0, 0) if len(dataset) else (), 1.0
        self._done, self._begun = 0, False  # samples handed out; whether a batch is complete
        self._loop = object()  # identifies the newest one
        if sampler.balance.measures:
            current.sample_weight.synchronize = _wait_for_gpu
        if current.world.size > 1:
            current.sample_weight.use(LOADER)

    @property
    def epoch(self) -> int:
        """The number of the epoch that is under way, or that comes next."""
        return self._sampler.epoch

    def set_epoch(self, epoch: int) -> None:
        """Say which epoch the next loop is; optional. A position that was loaded in it is kept."""
        if (epoch, self._done) != (self._sampler.epoch, self._sampler.start):
            self._move_to(int(epoch), 0)

    def state_dict(self) -> dict[str, Any]:
        """The position after the program's current batch; equal on all ranks."""
        sampler = self._sampler
        position = {"epoch": sampler.epoch, "samples": self._done}
        return {**position, "speeds": list(sampler.balance.speeds), **self._order}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Let the next loop go on from a ``state_dict``, also with other ranks or batch sizes.

        Raises:
            CheckpointError: if it is no such state, or one of another order of samples.
        """
        try:
            epoch, done, speeds = int(state["epoch"]), int(state["samples"]), list(state["speeds"])
            order = {name: state[name] for name in self._order}
        except (KeyError, TypeError, ValueError):
            raise CheckpointError(f"this is not the state_dict of a {LOADER}.") from None
        if order != self._order:
            raise CheckpointError(f"{LOADER}: the state is for {order}, not for {self._order}.")
        self._move_to(epoch, done)
        if self._sampler.balance.measures and len(speeds) == self._session.world.size:
            self._sampler.balance.begin_with(speeds)

    @property
    def _order(self) -> dict[str, int]:
        sampler = self._sampler
        return {"length": sampler.length, "shuffle": sampler.shuffle, "seed": int(sampler.seed)}

    def _move_to(self, epoch: int, done: int) -> None:
        self._session.sample_weight.end_loop(self._loop)
        self._sampler.epoch, self._sampler.start = epoch, done
        self._done, self._begun, self._loop = done, False, object()

    def __iter__(self) -> Any:
        """Yield this rank's part of each batch of an epoch."""
        sampler, balance, weight = self._sampler, self._sampler.balance, self._session.sample_weight
        self._end(self._loop)
        if self._begun:  # The last loop was left early.
            self._move_to(sampler.epoch + 1, 0)
        loop = self._loop = object()
        self._generator.manual_seed(hash((sampler.seed, sampler.epoch, sampler.rank)))
        sampler.first, starts = balance.batches, sampler.starts(sampler.start)
        try:
            batches = super().__iter__()
        finally:
            sampler.first = None
        since = math.inf  # The first batch is not measured: it waits for the workers to start.
        try:
            for batch, begin in zip(batches, starts, strict=True):
                self.shares = sampler.shares(balance.batches, begin)
                self.weight = weight_of(sampler.rank, self.shares)
                self._done = begin + sum(self.shares)
                weight.begin_batch(loop, self.weight)
                yield batch
                if loop is not self._loop:
                    raise ConfigError(
                        f"{LOADER}: another loop, set_epoch or load_state_dict has changed the "
                        "position during this loop. Make a second loader for a second loop."
                    )
                now, self._begun = time.monotonic() - seconds_waited(), True
                usual = now > since and sum(self.shares) == sampler.batch_size
                speed = max(1, self.shares[sampler.rank]) / (now - since) if usual else None
                balance.complete(speed, (sampler.epoch, self._done))
                since = now
        finally:
            self._end(loop)
        self._move_to(sampler.epoch + 1, 0)

    def _end(self, loop: object) -> None:
        """A loop is over; one that has only looked at its first batch has not begun the epoch."""
        trained = self._session.sample_weight.end_loop(loop)
        if loop is self._loop and self._done > self._sampler.start:
            self._begun |= trained
            self._done = self._done if self._begun else self._sampler.start


def _balance(batch_size: int, speed: Any, cap: Any, ahead: int) -> Balance:
    """The balance by what all ranks say of themselves; all must call, and all raise an error."""
    current, mistake = session.current(), ""
    if not (speed is None or (isinstance(speed, Real) and 0 < float(speed) < math.inf)):
        mistake = f"speed={speed!r}: expected a positive number, or None to measure it"
    if not (cap is None or is_count(cap)):
        mistake = f"max_batch_size={cap!r}: expected 1 sample or more"
    mine = [mistake] if mistake else ["", speed and float(speed), int(cap or batch_size), ahead]
    every = gather_values(current.world, mine, LOADER)
    for rank, (mistake, *_) in enumerate(every):
        if mistake:
            raise ConfigError(f"{LOADER} on rank {rank}: {mistake}.")
    _, speeds, caps, aheads = zip(*every, strict=True)
    if None in speeds and any(speeds):
        raise ConfigError(f"{LOADER}: rank {speeds.index(None)} has no speed; give all or none.")
    if sum(caps) < batch_size:
        raise ConfigError(
            f"{LOADER}: batch_size={batch_size} is that of all ranks together, and their "
            f"max_batch_size add up to {sum(caps)}. Accumulate several smaller batches."
        )
    return Balance(current, batch_size, caps, None if None in speeds else speeds, max(aheads))


def _wait_for_gpu() -> None:
    """Wait for this rank's GPU, or its work would count as a wait for other ranks."""
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.current_stream().synchronize()

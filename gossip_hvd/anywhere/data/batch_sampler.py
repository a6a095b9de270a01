"""A batch sampler for ranks that differ in batch size, accumulation or speed, in any loader."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from gossip_hvd.anywhere.data.divided_twice import refuse_second_division
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import digest
from gossip_hvd.job.batches.sample_weight import SAMPLER, CountedPosition, sample_weight_of
from gossip_hvd.job.batches.shares import Batching, Division, LossMean
from gossip_hvd.job.batches.speeds import agree_on_division
from gossip_hvd.torch.core.data.epochs import Order, epoch_order, epochs_from, micro_batches


class DividedBatchSampler:
    """Yields this rank's micro-batches, and weighs their gradients; all ranks must create it.

    In an epoch every sample counts once, no micro-batch is larger than its rank's ``batch_size``,
    and all ranks take ``steps`` optimizer steps of exactly ``accumulation`` micro-batches each.
    The sampler counts backward passes to know which micro-batch a gradient belongs to. A caller
    that drops micro-batches must say where it goes on, by ``training_on``.

    Args:
        source: the length of the data set, or a sampler of the indices of all ranks together.
        batch_size: the most samples of one forward pass on this rank.
        accumulation: this rank's forward passes in an optimizer step.
        shuffle: whether each epoch has another order, if ``source`` is a length.
        seed: of the order; equal on all ranks.
        drop_last: whether to leave out a last step that is not full.
        speed: of this rank, where one that declares none has 1; by default ``GOSSIP_HVD_SPEED``.
            Slower ranks get fewer samples.
        lowers_accumulation: whether a slower rank may make fewer passes. The caller must then
            follow the attribute ``accumulation``.
        loss_mean: over which samples the loss is a mean: those of a ``"micro-batch"``, or those
            that a ``"rank"``, a ``"node"`` or the ``"job"`` has in an optimizer step.
        resumed: ``division.ranks`` of the run that this one continues; see ``agree_on_division``.

    Attributes:
        division: the micro-batches of all ranks.
        batch_size, accumulation: of this rank in a full step.
        steps: the optimizer steps of an epoch; equal on all ranks.
        epoch: the number of the epoch that the next loop yields.
        loss_mean: as given; it may be changed between two loops.

    Raises:
        ConfigError: on every rank, if their data or its order differ, or an argument is not valid.
    """

    def __init__(
        self,
        source: int | Iterable[int],
        batch_size: int,
        *,
        accumulation: int = 1,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        speed: float | str | None = None,
        lowers_accumulation: bool = False,
        loss_mean: LossMean = "micro-batch",
        resumed: Sequence[Sequence[int]] | None = None,
    ) -> None:
        current = session.current()
        self._source = source
        self._shuffle = bool(shuffle)
        self._seed = int(seed)
        self._rank = current.roster.data_shard[0]
        self._weight = sample_weight_of(current)
        self.drop_last = bool(drop_last)
        self.loss_mean = loss_mean
        order = self._order(0)
        self.division = self._agree(
            len(order),
            Batching(batch_size, accumulation),
            {"the order of samples (shuffle, seed or sampler)": digest([order.tobytes()])},
            speed,
            lowers_accumulation=lowers_accumulation,
            resumed=resumed,
        )
        self.batch_size, self.accumulation = self.division.ranks[self._rank]
        self.steps = self.division.steps
        self._first_step = 0
        self.epoch = 0
        self._position: CountedPosition | None = None
        self._loop = object()  # stands for this sampler in the session, which must not keep it
        weakref.finalize(self, self._weight.end_loop, self._loop).atexit = False

    def _agree(
        self, length: int, limit: Batching, common: dict[str, Any], speed: Any, **options: Any
    ) -> Division:
        """Return the division with which all ranks begin; see ``agree_on_division``."""
        options |= {"common": common, "drop_last": self.drop_last, "speed": speed}
        division = agree_on_division("the batch sampler", length, limit, **options)
        self._weight.accumulation_differs |= len({r.accumulation for r in division.ranks}) > 1
        if not division.is_even:
            self._weight.use(SAMPLER, is_uneven=len(set(division.shares)) > 1)
        return division

    def _new_position(self, index: int) -> CountedPosition:
        """Return the position of a loop that begins with the epoch's micro-batch of this number."""
        return CountedPosition(self.division, self._rank, index, self.loss_mean)

    def _rows_of(self, position: Any, order: Order, steps: range) -> Iterator[list[int]]:
        """Yield this rank's micro-batches in these steps of an epoch."""
        return micro_batches(order, steps, lambda _: self.division, self._rank, self.batch_size)

    def __len__(self) -> int:
        """Return the number of this rank's micro-batches in a whole epoch."""
        return self.steps * self.accumulation

    def set_epoch(self, epoch: int) -> None:
        """Say which epoch the next loop yields. A step that ``begin_at`` has set in it is kept."""
        if epoch != self.epoch:
            self.epoch = int(epoch)
            self._first_step = 0

    def begin_at(self, step: int) -> None:
        """Let loops begin at this optimizer step, counted over all epochs, until the next epoch."""
        self.epoch, self._first_step = divmod(int(step), max(1, self.steps))

    def training_on(self, index: int) -> None:
        """Say that the next backward pass is for the epoch's micro-batch of this number."""
        if self._position is not None:
            self._position.move_to(index)
            self._weight.move(self._loop, self._position)

    def __iter__(self) -> Iterator[list[int]]:
        """Yield the indices of each micro-batch of the epoch."""
        return self._micro_batches([(self.epoch, self._first_step)], self._first_step)

    def endless(self, step: int = 0) -> Iterator[list[int]]:
        """Yield micro-batches epoch after epoch, from this optimizer step on."""
        if not self.steps:
            raise ConfigError(
                f"an epoch of {self.division.length} samples has no step of "
                f"{self.division.step_size}. Use smaller batches, or drop_last=False."
            )
        return self._micro_batches(epochs_from(step, self.steps), step % self.steps)

    def _micro_batches(
        self, epochs: Iterable[tuple[int, int]], first_step: int
    ) -> Iterator[list[int]]:
        refuse_second_division("this batch sampler")
        position = self._new_position(first_step * self.accumulation)
        self._position = position
        for epoch, done in epochs:
            order = self._order(epoch)
            if len(order) != self.division.length:
                raise ConfigError(
                    f"the sampler has {len(order)} samples in epoch {epoch}, and had "
                    f"{self.division.length} when the steps were planned. Keep its length, or "
                    "make a new loader for each epoch."
                )
            for rows in self._rows_of(position, order, range(done, self.steps)):
                position.fetched += 1
                self._position = position  # The program may have looked into another loop.
                self._weight.move(self._loop, position)
                yield rows
        position.is_exhausted = True

    def _order(self, epoch: int) -> Order:
        return epoch_order(self._source, self._shuffle, self._seed, epoch)

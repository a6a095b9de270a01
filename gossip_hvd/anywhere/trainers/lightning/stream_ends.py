"""Ends an epoch of streams for all ranks together, once the last stream has run out.

Until then, a rank without rows repeats a batch, as under Horovod's ``join``. That pass has a
gradient of zero, changes no buffer, and does not count in the epoch's logged means and sums.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Any

from gossip_hvd.anywhere.data.division_test import unchanged
from gossip_hvd.anywhere.loop.training_loop import TrainingLoop
from gossip_hvd.anywhere.trainers.lightning.logged_means import counting_logs
from gossip_hvd.anywhere.trainers.lightning.patches import Patches

END_EPOCH = "end the epoch"


class Batches(IntEnum):
    """What is left of a stream when a pass begins."""

    NONE, ONE, MORE = range(3)


class StreamEnds:
    """One rank's part during ``fit``, in a job whose machines meet by address."""

    def __init__(self, trainer: Any, patches: Patches, loop: TrainingLoop) -> None:
        self._trainer, self._loop = trainer, loop
        self._spare: list[Any] = []
        self._is_stream = self._is_repeating = False
        self._left = Batches.MORE  # of the longest stream, as far as this rank knows
        patches.wrap(trainer.strategy, "training_step", self._training_step)
        patches.wrap(trainer.strategy, "backward", self._backward)

    def run_batch(self, run: Callable[[Any], None], fetcher: Any) -> None:
        """Train on the fetcher's next batch, or on a spare one if only other ranks have rows.

        Raises:
            StopIteration: if no rank has any, as after a resume at the end of an epoch.
        """
        self._is_stream = hasattr(fetcher, "batches") and fetcher.length is None
        self._is_repeating = self._is_stream and not fetcher.batches
        if self._is_repeating:
            self._left = self._longest(Batches.NONE)
            if self._left == Batches.NONE:
                raise StopIteration
            spare = self._spare or iter(fetcher).batches[:1]  # It may have resumed after its end.
            fetcher.iterator, fetcher.batches = iter(()), spare
        self._spare = fetcher.batches[:1] if self._is_stream else []
        with counting_logs(self._trainer, 0.0 if self._is_repeating else 1.0):
            run(fetcher)

    def begin_batch(self) -> None:
        """Tell the trainer whether the batch that it has fetched is the epoch's last."""
        if not self._is_stream:
            return
        fit_loop = self._trainer.fit_loop
        progress = fit_loop.epoch_loop.batch_progress
        if not self._is_repeating:
            self._left = self._longest(Batches.ONE if progress.is_last_batch else Batches.MORE)
        fit_loop._data_fetcher.done = progress.is_last_batch = self._left != Batches.MORE

    def _longest(self, mine: Batches) -> Batches:
        """Return what is left of the longest stream; all ranks call it once for each pass."""
        decided = self._loop.decide([] if mine == Batches.MORE else [END_EPOCH])
        self._loop.wish(decided - {END_EPOCH})  # That is for the end of the step.
        if END_EPOCH not in decided:
            return Batches.MORE
        every = self._loop.gather(mine)
        return Batches.MORE if self._loop.misses_rows(every) else Batches(max(every))

    def _training_step(self, step: Callable[..., Any], *more: Any, **how: Any) -> Any:
        if not self._is_repeating:
            return step(*more, **how)
        with unchanged(self._trainer.lightning_module):
            return step(*more, **how)

    def _backward(self, backward: Callable[..., Any], loss: Any, *more: Any, **how: Any) -> Any:
        return backward(0 * loss if self._is_repeating else loss, *more, **how)

"""Ranks of different speeds: each rank's share of every batch, and the weight of its gradients.

Ranks measure their speeds over a window of batches and send them when it ends. All ranks read
them when the next window ends, so nobody waits for the message. The new shares hold from the
first batch that no rank's loader has begun to prefetch, which is the same batch on all ranks.
"""

from __future__ import annotations

import logging
import math
import statistics
from collections.abc import Sequence

import numpy as np

from gossip_hvd.adapter.registry import run_all_pending
from gossip_hvd.collectives.named import Handle
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.context import Session
from gossip_hvd.job.shares import divide, is_worthwhile, weight_of

log = logging.getLogger("gossip_hvd")

LEAST = 2
"""Samples that even the slowest rank gets: its speed is measured, and batch norm needs two."""

FIRST_WINDOW, WINDOW, WINDOW_SECONDS = 4, 8, 1.0
"""Batches in the first window; batches and seconds that a later one has at least."""


def weigh_by_samples(batch_size: int) -> float:
    """Let every sample count equally although ranks have batches of different sizes.

    All ranks must call, before the first step. From then on this rank's gradients are multiplied
    by its part of the global batch. The loss must be a mean over the batch, and all ranks must
    take equally many steps. ``BalancedDataLoader`` of PyTorch needs no such call.

    Args:
        batch_size: the samples in a batch of this rank.

    Returns:
        The factor: ``size() * batch_size`` divided by the samples of all ranks.

    Raises:
        ConfigError: on every rank, for a size that is no positive integer, and for a change after
            a graph has been traced.

    Example:
        >>> hvd.weigh_by_samples(32 if hvd.rank() == 0 else 16)  # with one rank
        1.0
    """
    what, current = "weigh_by_samples", session.current()
    current.keep_nodes(what)
    run_all_pending()
    weight = current.sample_weight
    mine = [int(batch_size) if is_count(batch_size) else repr(batch_size), weight.in_graph]
    sizes, traced = zip(*gather_values(current.world, mine, what), strict=True)
    for rank, size in enumerate(sizes):
        if not is_count(size):
            raise ConfigError(f"{what}({size}) on rank {rank}: expected 1 sample or more.")
    value = weight_of(current.world.rank, sizes)
    if any(traced) and any(gather_values(current.world, value != weight.declared, what)):
        raise ConfigError(
            f"{what}: a training step has been traced with other weights, and would keep them. "
            "Call it before the first step."
        )
    weight.declared = value
    if len(set(sizes)) > 1:
        weight.use(what)
    return value


def is_count(value: object) -> bool:
    """Whether this is a positive integer."""
    return isinstance(value, int | np.integer) and not isinstance(value, bool) and bool(value > 0)


class Balance:
    """The shares of all ranks in every batch of one loader; equal on all ranks.

    Args:
        current: the running session.
        batch_size: samples in a global batch.
        caps: the most samples that each rank can take.
        speeds: those that the ranks have declared; None to measure them.
        ahead: the most batches that any rank prefetches.

    Attributes:
        batches: how many are complete, in all epochs.
        caps: as given.
        measures: whether speeds are measured.
    """

    def __init__(
        self,
        current: Session,
        batch_size: int,
        caps: Sequence[int],
        speeds: Sequence[float] | None,
        ahead: int,
    ) -> None:
        self._session, self._batch_size, self.caps, self._ahead = current, batch_size, caps, ahead
        self.batches, self.measures = 0, speeds is None and len(caps) > 1
        self._window_end, self._measured = FIRST_WINDOW, list[float]()
        self._sent: Handle | None = None
        self._name = current.operations.next_name("BalancedDataLoader")
        self.begin_with(speeds or [1.0] * len(caps))

    def begin_with(self, speeds: Sequence[float]) -> None:
        """Use these speeds from the next batch on; no loop may be under way."""
        # Each has the first batch for which it holds, the speeds, and the shares of a full batch.
        self._plans = [(0, tuple(speeds), divide(self._batch_size, speeds, self.caps, LEAST))]

    @property
    def speeds(self) -> tuple[float, ...]:
        """Those by which the newest shares were computed."""
        return self._plans[-1][1]

    def shares(self, batch: int, total: int) -> tuple[int, ...]:
        """Every rank's samples in the batch of this number, which has ``total`` samples."""
        _, speeds, full = next(plan for plan in reversed(self._plans) if plan[0] <= batch)
        return full if total == self._batch_size else divide(total, speeds, self.caps, LEAST)

    def complete(self, speed: float | None, place: tuple[int, int]) -> None:
        """Count a batch.

        Args:
            speed: this rank's samples per second of work in it; None if it was no usual batch.
            place: the epoch, and the samples of it that are done.
        """
        self.batches += 1
        if not self.measures:
            return
        if speed is not None:
            self._measured.append(speed)
        if self.batches < self._window_end:
            return
        self._window_end += max(WINDOW, self._read(self._sent) if self._sent else 0)
        # The median ignores a batch in which the program has saved or evaluated.
        mine = np.array([statistics.median(self._measured or [math.nan]), *place])
        self._measured.clear()
        operations = self._session.operations
        self._sent = operations.submit("allgather", self._name, [mine], [(1, len(mine))])

    def _read(self, sent: Handle) -> int:
        """Plan by the speeds of the last window; returns the batches in ``WINDOW_SECONDS``."""
        if not sent.done:  # Some rank is a whole window behind, and may wait for a round.
            run_all_pending()
        rows = sent.wait()[0].reshape(-1, 3)
        if len(rows) != len(self.caps) or (rows[:, 1:] != rows[0, 1:]).any():
            raise ConfigError(
                f"BalancedDataLoader: the ranks were at different places, as (epoch, sample): "
                f"{sorted({(int(e), int(s)) for _, e, s in rows})}. All ranks must take the same "
                "batches, and call set_epoch and load_state_dict alike."
            )
        speeds = tuple(map(float, rows[:, 0]))
        if not all(0 < speed < math.inf for speed in speeds):
            return 0
        shares = divide(self._batch_size, speeds, self.caps, LEAST)
        if is_worthwhile(self._plans[-1][2], shares, speeds):
            while len(self._plans) > 1 and self._plans[1][0] <= self.batches:
                del self._plans[0]
            self._plans.append((self.batches + self._ahead, speeds, shares))
            if self._session.world.rank == 0:
                log.info("gossip_hvd: the ranks' batches now have %s samples.", list(shares))
        return math.ceil(WINDOW_SECONDS * sum(speeds) / self._batch_size)

"""``same_batch`` for a program's own loop: a batch sampler that divides one machine's batches.

The loop makes every pass itself, so the machines divide the rows of each pass. The sampler runs
ahead of the loop when workers prefetch. So it keeps the division of each step that it has yielded,
and counts backward passes to know which of them the program is working on.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterable
from typing import Any

import torch

from gossip_hvd.adapter.speeds import (
    SpeedFollower,
    gather_settings,
    is_speed,
    mistake_in,
    wants_same_batch,
    working_seconds,
)
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import screen, session
from gossip_hvd.job.sample_weight import SAMPLER, CountedPosition
from gossip_hvd.job.shares import LEAST, Batching, Division, Nodes, divide
from gossip_hvd.job.step_division import NAME, OTHER_WAY, StepShape, require_same_step
from gossip_hvd.settings import setting
from gossip_hvd.torch.core.data.batch_sampler import DividedBatchSampler
from gossip_hvd.torch.core.data.epochs import Order
from gossip_hvd.torch.core.data.random_state import seed_all

WINDOW_SECONDS = 10.0
"""Speeds are exchanged so seldom, since a loop over ``gossip.steps`` waits for that message."""


class SameBatchSampler(DividedBatchSampler):
    """Yields this rank's rows of the batches that one machine's ranks would have together.

    It has the arguments of ``DividedBatchSampler``. Without declared speeds, the shares follow the
    times of real steps. The ranks that remain after a loss take over the lost ones' rows.

    Raises:
        ConfigError: on every rank, if the machines' steps differ in size or cannot be divided.
    """

    def _agree(
        self, length: int, limit: Batching, common: dict[str, Any], speed: Any, **_: Any
    ) -> Division:
        current = session.current()
        speed = setting("SPEED", speed)
        own = {
            "shape": [len(current.node_ranks), *limit],
            "machine": min(next(n for n in self._weight.nodes if self._rank in n)),
            "speed": float(speed) if is_speed(speed) else None,
        }
        common = {"the length of the data set": length, "drop_last": self.drop_last, **common}
        every = gather_settings(
            f"the batch sampler with {NAME}", common, own, mistake_in(limit, speed)
        )
        self._shapes = [StepShape(*one["shape"]) for one in every]
        machines = sorted({one["machine"] for one in every})
        names = [f"machine {machines.index(one['machine'])}" for one in every]
        require_same_step(dict(zip(names, self._shapes, strict=True)), "the accumulation")
        # A unit of a step gives a rank whole rows in each pass, whatever its accumulation.
        self._unit = math.lcm(*(shape.passes for shape in self._shapes))
        self._units = self._shapes[0].rows // self._unit
        self._caps = [shape.rows // shape.ranks // self._unit for shape in self._shapes]
        pairs = zip(self._caps, self._shapes, strict=True)
        if self._units < len(every) or any(cap * one.ranks != self._units for cap, one in pairs):
            raise ConfigError(
                f"a step of {self._shapes[self._rank]} cannot be divided among {len(every)} ranks. "
                "A loop of your own makes all its passes, so each rank needs a row of every batch. "
                f"{OTHER_WAY.replace(' or the accumulation', '')}"
            )
        self._first_speeds = [one["speed"] or 1.0 for one in every]
        declared = self._first_speeds if any(one["speed"] for one in every) else None
        self._follower = SpeedFollower(current, self._units, self._caps, declared, 0)
        self._follower.window_seconds = WINDOW_SECONDS
        self._follower.describe_places = _describe_different_rows
        self._length = length
        self._clock = math.inf
        self._passes = 0
        self._has_own_noise = not own["machine"]
        self._weight.divides_data = True
        self._weight.same_batch = True
        self._weight.follows_speeds |= self._follower.measures
        self._weight.use(SAMPLER, is_uneven=len(every) > 1)
        screen.tell_at_start(
            "batch",
            f"The machines divide each batch of {len(current.node_ranks) * limit.batch_size} rows, "
            "so batch norm and in-batch negatives see fewer than on one machine.",
        )
        return self._division_after(0)

    def _division_after(self, steps: int) -> Division:
        """Return the division of the step that is so many steps ahead of the program."""
        follower = self._follower
        (_, speeds), *_ = follower.schedule(follower.batches + steps)
        present = {self._rank, *(rank for node in self._weight.nodes for rank in node)}
        if session.current().is_joining:
            present = {*range(len(self._caps))}
        caps = [cap if rank in present else 0 for rank, cap in enumerate(self._caps)]
        shares = divide(self._units, speeds, caps, LEAST)
        ranks = tuple(
            Batching(share * self._unit // shape.passes, shape.passes)
            for share, shape in zip(shares, self._shapes, strict=True)
        )
        return Division(self._length, ranks, self.drop_last, borrows=False)

    def _new_position(self, index: int) -> CountedPosition:
        if not self._has_own_noise:  # Equal seeds would give all machines the same dropout.
            self._has_own_noise = True
            seed_all(int(torch.randint(2**31, (), device="cpu")), self._rank)
        return _FollowedPosition(self.division, self._rank, index, self._end_pass)

    def _division_of(self, position: CountedPosition, order: Order, step: int) -> Division:
        assert isinstance(position, _FollowedPosition)
        ahead = position.steps_ahead
        self._follower.ahead = max(self._follower.ahead, ahead + 1)
        division = self._division_after(ahead)
        span = division.span(step)
        position.plan(division, zlib.crc32(order[span.start : span.stop].tobytes()))
        return division

    def _end_pass(self, division: Division, rows_hash: int) -> None:
        """Time each step; all ranks are at the same point of their programs."""
        self._passes += 1
        if self._passes % self.accumulation:
            return
        now = working_seconds()
        units = division.shares[self._rank] / self._unit
        speed = units / (now - self._clock) if now > self._clock else None
        self._clock = now
        if self._follower.notice_joins():  # The new machine knows none of the measured speeds.
            self._follower.begin_with([(0, self._first_speeds)])
        self._follower.complete(speed, (0, rows_hash))


class _FollowedPosition(CountedPosition):
    """A counted position in steps that each have a division of their own.

    Args:
        division, rank, index: see ``Position``.
        end_pass: is called after each pass, with its division and the hash of its step's rows.
    """

    def __init__(
        self, division: Division, rank: int, index: int, end_pass: Callable[[Division, int], None]
    ) -> None:
        super().__init__(division, rank, index, "micro-batch")
        self._accumulation = division.ranks[rank].accumulation
        self._end_pass = end_pass
        self._steps: dict[int, tuple[Division, int]] = {}
        self._first_optimizer: object = None

    @property
    def steps_ahead(self) -> int:
        """How many steps the sampler has yielded that the program has not finished."""
        done = self._index + self._passes[self._first_optimizer]
        return max(0, self.fetched // self._accumulation - done // self._accumulation)

    def plan(self, division: Division, rows_hash: int) -> None:
        """Keep the division of the step that the sampler yields next."""
        step = self.fetched // self._accumulation
        self._steps[step] = division, rows_hash
        self._steps.pop(step - self.steps_ahead - 2, None)

    def weight(self, nodes: Nodes, optimizer: object = None) -> float:
        """See ``Position.weight``."""
        self.division, _ = self._step_of(optimizer)
        return super().weight(nodes, optimizer)

    def backward_ended(self, optimizer: object) -> str:
        """Count the pass."""
        if self._first_optimizer is None:
            self._first_optimizer = optimizer
        if optimizer == self._first_optimizer and not self._is_over(optimizer):
            self._end_pass(*self._step_of(optimizer))
        return super().backward_ended(optimizer)

    def _step_of(self, optimizer: object) -> tuple[Division, int]:
        step = self.index(optimizer) // self._accumulation
        return self._steps.get(step) or self._steps[max(self._steps)]


def _describe_different_rows(_: Iterable[tuple[int, int]]) -> str:
    return (
        f"with {NAME}, all machines must take the same batches from the batch sampler, but they "
        "have different rows in one step. Call set_epoch and begin_at alike on all machines."
    )


def batch_sampler_class(same_batch: bool | None) -> type[DividedBatchSampler]:
    """Return the batch sampler for a script's option ``same_batch``, or for that of ``run``."""
    return SameBatchSampler if wants_same_batch(same_batch) else DividedBatchSampler

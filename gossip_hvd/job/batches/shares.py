"""Divides the samples of each training step among ranks; arithmetic only.

An epoch is one order of all samples, equal on all ranks. Each optimizer step takes the next stretch
of it, and cuts that into one micro-batch for every forward pass of every rank. A ``Division`` says
where the cuts are, and by which factor each micro-batch's gradient counts. ``balanced`` and
``divide`` choose its batch sizes from the ranks' speeds.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

WORTHWHILE = 0.03
"""The part of a step that new shares must save: a new batch size may cost a compilation."""

LEAST = 2
"""Samples that a micro-batch has if its rank's batch size allows: batch norm needs two."""

LossMean = Literal["micro-batch", "rank", "node", "job"]
"""Over which samples the program's loss is a mean: those of one forward pass, or those that a rank,
a node or the whole job has in an optimizer step."""

Nodes = Sequence[Sequence[int]]
"""The ranks of each node that takes part, by the numbers that they have in a ``Division``."""


class Batching(NamedTuple):
    """What one rank computes in a full optimizer step.

    Attributes:
        batch_size: the samples of one forward pass.
        accumulation: the forward passes.
    """

    batch_size: int
    accumulation: int = 1

    @property
    def samples(self) -> int:
        """The samples of all passes."""
        return self.batch_size * self.accumulation


@dataclass(frozen=True)
class Division:
    """The micro-batches of all ranks in an epoch; equal on all ranks.

    Every rank makes all its passes in every step, also in a short last one. If that has fewer
    samples than there are passes, some micro-batches are empty.

    Attributes:
        length: the samples of an epoch.
        ranks: what each rank computes in a full step.
        drop_last: whether a last step that is not full is left out.
        borrows: whether a last step that is too short for all passes takes samples from the one
            before it.
    """

    length: int
    ranks: tuple[Batching, ...]
    drop_last: bool = False
    borrows: bool = True

    @cached_property
    def shares(self) -> tuple[int, ...]:
        """Each rank's samples in a full step."""
        return tuple(rank.samples for rank in self.ranks)

    @cached_property
    def step_size(self) -> int:
        """The samples of all ranks in a full step."""
        return sum(self.shares)

    @property
    def steps(self) -> int:
        """The optimizer steps of an epoch."""
        return (self.length + (0 if self.drop_last else self.step_size - 1)) // self.step_size

    def span(self, step: int) -> range:
        """The positions in the epoch's order that all ranks together read in this step."""
        start, stop = step * self.step_size, min(self.length, (step + 1) * self.step_size)
        if step == self.steps - 1:
            start -= self._borrowed
        elif step == self.steps - 2:
            stop -= self._borrowed
        return range(start, stop)

    def sizes(self, step: int) -> tuple[tuple[int, ...], ...]:
        """The size of every micro-batch of this step, by rank and pass."""
        total = len(self.span(step))
        if total not in self._sizes_by_total:
            caps = [rank.batch_size for rank in self.ranks for _ in range(rank.accumulation)]
            full = total == self.step_size
            sizes = iter(caps if full else divide(total, [c or 1 for c in caps], caps, LEAST))
            self._sizes_by_total[total] = tuple(
                tuple(itertools.islice(sizes, rank.accumulation)) for rank in self.ranks
            )
        return self._sizes_by_total[total]

    def micro_batches(self, step: int, rank: int) -> list[range]:
        """The positions in the epoch's order that a rank reads in each pass of this step."""
        sizes = self.sizes(step)
        start = self.span(step).start + sum(map(sum, sizes[:rank]))
        cuts = itertools.accumulate(sizes[rank], initial=start)
        return [range(begin, end) for begin, end in itertools.pairwise(cuts)]

    def weights(
        self, step: int, rank: int, nodes: Nodes, loss_mean: LossMean = "micro-batch"
    ) -> list[float]:
        """The factor for the gradient of each of a rank's passes in this step.

        With it, the mean gradient of all ranks and passes is that of all samples of the step.
        """
        sizes = self.sizes(step)
        everyone = [one for node in nodes for one in node]
        own_node = next(node for node in nodes if rank in node)

        def mean_share(ranks: Sequence[int]) -> float:
            return sum(sum(sizes[one]) for one in ranks) / len(ranks)

        def counted(size: int) -> float:
            if loss_mean == "micro-batch":
                return size * len(sizes[rank])
            return mean_share({"rank": [rank], "node": own_node, "job": everyone}[loss_mean])

        return [counted(size) / mean_share(everyone) if size else 0.0 for size in sizes[rank]]

    @cached_property
    def is_even(self) -> bool:
        """Whether every gradient of every step has the factor 1."""
        last = [self.sizes(step) for step in range(max(0, self.steps - 2), self.steps)]
        equal = [{size * len(rank) for rank in sizes for size in rank} for sizes in last]
        return len(set(self.shares)) == 1 and all(len(one) == 1 for one in equal)

    @cached_property
    def _sizes_by_total(self) -> dict[int, tuple[tuple[int, ...], ...]]:
        return {}

    @cached_property
    def _borrowed(self) -> int:
        """The samples that the last step takes from the one before it."""
        rest = self.length % self.step_size
        if self.borrows and rest and not self.drop_last and self.steps > 1:
            for least in range(LEAST, 0, -1):
                needed = sum(min(least, rank.batch_size) * rank.accumulation for rank in self.ranks)
                if rest + self.step_size >= 2 * needed:
                    return max(0, needed - rest)
        return 0


def balanced(
    limits: Sequence[Batching], speeds: Sequence[float], *, lowers_accumulation: bool = False
) -> tuple[Batching, ...]:
    """Shrink the work of slower ranks, so that all take about as long as the fastest one.

    The fastest rank keeps its limit, since the learning rate was chosen for that.

    Args:
        limits: what each rank computes without balancing; no rank gets more.
        speeds: each rank's samples in a time, in any unit.
        lowers_accumulation: whether a rank may make fewer passes, and not only smaller ones.
    """

    def choices(limit: Batching) -> list[Batching]:
        """Return a rank's possible batchings, by their samples and then with most passes first."""
        fewest = 1 if lowers_accumulation else limit.accumulation
        sizes = range(min(LEAST, limit.batch_size), limit.batch_size + 1)
        every = itertools.product(sizes, range(fewest, limit.accumulation + 1))
        return sorted(itertools.starmap(Batching, every), key=lambda b: (b.samples, b.batch_size))

    kinds = list(zip(limits, speeds, strict=True))
    options = {limit: choices(limit) for limit in set(limits)}

    def within(time: float) -> tuple[Batching, ...]:
        best = {}
        for limit, speed in set(kinds):
            fit = [one for one in options[limit] if one.samples / speed <= time]
            best[limit, speed] = fit[-1] if fit else options[limit][0]
        return tuple(best[kind] for kind in kinds)

    def rate(ranks: Sequence[Batching]) -> float:
        return throughput([rank.samples for rank in ranks], speeds)

    # A step may also be a little longer than the fastest rank needs, so that another rounds up.
    shortest = max(limit.samples / speed for limit, speed in kinds if speed == max(speeds))
    times = {shortest}
    for limit, speed in set(kinds):
        times.add(
            next((t for b in options[limit] if (t := b.samples / speed) > shortest), shortest)
        )
    best = max(map(within, sorted(times)), key=rate)
    return best if rate(limits) < (1 - WORTHWHILE) * rate(best) else tuple(limits)


def divide(
    total: int, speeds: Sequence[float], caps: Sequence[int], least: int = 0
) -> tuple[int, ...]:
    """The samples nᵢ of each rank, with Σ nᵢ = total, for which max nᵢ / sᵢ is smallest.

    Args:
        total: samples in the global batch; at most the sum of the caps.
        speeds: sᵢ > 0, in any unit.
        caps: the most samples that each rank can take.
        least: samples that every rank gets, as far as the total and its cap allow.
    """
    while sum(min(least, cap) for cap in caps) > total:
        least -= 1

    def done_within(time: float) -> list[int]:
        pairs = zip(speeds, caps, strict=True)
        return [min(cap, max(least, math.floor(time * speed))) for speed, cap in pairs]

    # The longest time in which the ranks finish no more than the batch.
    short, long = 0.0, total / min(speeds)
    for _ in range(60):
        middle = (short + long) / 2
        short, long = (middle, long) if sum(done_within(middle)) <= total else (short, middle)
    shares = done_within(short)
    # Each sample that is left goes to the rank that would finish it first.
    ends = [((n + 1) / speeds[i], i) for i, n in enumerate(shares) if n < caps[i]]
    heapq.heapify(ends)
    for _ in range(total - sum(shares)):
        _, i = heapq.heappop(ends)
        shares[i] += 1
        if shares[i] < caps[i]:
            heapq.heappush(ends, ((shares[i] + 1) / speeds[i], i))
    return tuple(shares)


def duration(shares: Sequence[float], speeds: Sequence[float]) -> float:
    """Return how long the slowest rank takes for its share."""
    return max(n / speed for n, speed in zip(shares, speeds, strict=True))


def throughput(shares: Sequence[float], speeds: Sequence[float]) -> float:
    """The samples that all ranks finish in a time, if each step waits for the slowest."""
    return sum(shares) / duration(shares, speeds)

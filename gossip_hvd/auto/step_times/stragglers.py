"""What late nodes cost each choice, from all nodes' times of the same steps; no I/O, no clock.

The recorded computation is replayed on a free link (``pace.py``) with each pattern of waits: a peer
for each segment or one peer, undelayed or delayed. So one measurement predicts all four. These are
no lateness, since no pattern would shorten the steps:

- A pause that all nodes share, such as a compilation or an evaluation, and a single long step.
- A node that is always slower: its steps are the shortest that any pattern can give.
- Ranks that take turns on too few cores.
- Waits that the program would have anyway, in a barrier of its own; see ``Timeline.has_barrier``.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import cycle, islice

import numpy as np

from gossip_hvd.auto.rule import BRIEF, LATE_WAIT
from gossip_hvd.auto.step_times.measurements import Lateness, Processor, RankSamples, StepSample
from gossip_hvd.auto.step_times.pace import Beat, Seconds, pace, sources_of
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.plan import Round, with_one_peer

FEWEST_STEPS = 6
"""Steps that all ranks must have timed."""

SHARED_PAUSE = 1.5
"""A step is left out if even its fastest node takes so many times as long as is usual."""

SIGNIFICANT = 4.0
"""Standard errors from which a difference is not taken for chance."""

QUEUED = 0.5
"""Cores are the limit if the ranks that share them wait for one for this part of a step's
computation, or need more processor time than the cores have in it."""

REPLAYED_STEPS, REPLAYED_NODES = 128, 256
"""The length of a replay, and its nodes over all trials."""

CPU = StepSample._fields.index("cpu")

FREE_LINK = 1e-9
"""Seconds of an exchange in a replay; with 0 there would be none."""


@dataclass(frozen=True)
class Timeline:
    """The same steps on all nodes; each array has the shape (steps, nodes), and is in seconds.

    Attributes:
        numbers: of the rounds that have ended the steps.
        began: when a step began, by a clock of that node's own.
        compute: from then until its round was due.
        waited: in that round.
        is_cpu_bound: whether cores that ranks share limit the job; see ``QUEUED``.
        crowding: the seconds by which taking turns on these cores may delay a rank.
    """

    numbers: Sequence[int]
    began: Seconds
    compute: Seconds
    waited: Seconds
    is_cpu_bound: bool
    crowding: float = 0.0

    @classmethod
    def of(cls, nodes: Sequence[Sequence[RankSamples]]) -> Timeline | None:
        """Join the samples of each node's ranks; None if they have too few steps in common."""
        ranks = [rank for node in nodes for rank in node]
        common = set.intersection(*({step.number for step in rank.steps} for rank in ranks))
        if len(nodes) < 2 or len(common) < FEWEST_STEPS:
            return None
        tables = [
            np.array([[step for step in rank.steps if step.number in common] for rank in node])
            for node in nodes
        ]
        # The ranks of a node average their gradients, so they keep in step with each other.
        numbers, began, compute, waited, _, queued = np.array([table[0] for table in tables]).T
        sharers = Counter(rank.processor for rank in ranks)
        is_crowded = [sharers[node[0].processor] > node[0].processor.cores for node in nodes]
        # A rank that had to wait for a core has let another one compute.
        compute = compute - np.where(is_crowded, queued - queued.mean(), 0.0)
        usual = np.quantile(np.median(compute, axis=1), 0.25)
        kept = compute.min(axis=1) <= SHARED_PAUSE * usual
        if kept.sum() < FEWEST_STEPS:
            return None
        cpu = [float(rank[kept, CPU].mean()) for table in tables for rank in table]
        needed = _seconds_on_shared_cores([rank.processor for rank in ranks], cpu)
        mean, in_queue = compute[kept].mean(), (queued[kept] * is_crowded).mean()
        is_cpu_bound = bool(needed > mean or in_queue > QUEUED * mean)
        # The kernel reports only the main thread's waits for a core, and some kernels none.
        crowding = max(float(in_queue), needed / 2)
        rounds = [int(number) for number in numbers[kept, 0]]
        return cls(rounds, began[kept], compute[kept], waited[kept], is_cpu_bound, crowding)

    @cached_property
    def slowness(self) -> Seconds:
        """The seconds by which each node is always slower than the median node; mostly zeros."""
        usual = np.median(self.compute, axis=0)
        deviation = 1.4826 * np.median(np.abs(self.compute - usual))
        error_of_median = 1.2533 * deviation / math.sqrt(len(self.compute))
        excess = usual - np.median(usual)
        return np.where(np.abs(excess) > SIGNIFICANT * error_of_median, excess, 0.0)

    def has_barrier(self) -> bool | None:
        """Whether the program waits for all nodes in every step; None if these steps do not tell.

        Then a node that leaves its round a second earlier takes a second longer to the next one.
        So the regression of ``compute`` on ``began`` has the slope −1, and otherwise 0.
        """
        began = self.began - self.began.mean(axis=0)  # This aligns the nodes' clocks.
        x, y = (one - one.mean(axis=1, keepdims=True) for one in (began, self._varying))
        if x.std() < BRIEF / 10:
            return None
        slope = float((x * y).sum() / (x * x).sum())
        freedom = (len(x) - 1) * (x.shape[1] - 1)
        error = math.sqrt(((y - slope * x) ** 2).sum() / freedom / (x * x).sum())
        if slope < -0.6:
            return True if slope + SIGNIFICANT * error < 0 else None
        return False if slope > max(-0.4, SIGNIFICANT * error - 1) else None

    def lateness(self, method: Method, state: State) -> Lateness | None:
        """Replay the steps with this method's rounds; None if no pattern of waits is faster."""
        if self.is_cpu_bound:
            return None
        floor = float(self._varying.mean() + self.slowness.max())
        barrier = float((self._varying + self.slowness).max(axis=1).mean())
        if not _is_notable(barrier - floor - self.crowding, floor):
            return None
        plans = [method.plan(state, number, 0) for number in self.numbers]
        patterns = plans, [_as_one_segment(plan, state) for plan in plans]
        steps = self._resampled()
        waits = [
            max(0.0, pace(_beats(method, rounds, delayed=delayed), steps) - floor)
            for rounds in patterns
            for delayed in (False, True)
        ]
        if not _is_notable(waits[0] - min(waits), floor):
            return None
        return Lateness(floor, *waits)._replace(all_nodes=barrier - floor)

    def shows_wait(self, seconds: float) -> bool:
        """Whether the rounds have really waited for at least half as long, on average."""
        return bool(2 * self.waited.mean() >= seconds)

    @cached_property
    def _varying(self) -> Seconds:
        """The computation without the nodes' lasting differences, and without its one peak."""
        varying = self.compute - self.slowness
        clipped: Seconds = np.minimum(varying, np.sort(varying, axis=None)[-2])
        return clipped

    def _resampled(self) -> Seconds:
        """Repeat the steps, and give each repetition's delays to other nodes.

        Returns:
            The seconds of computation, in the shape (steps, nodes, trials).
        """
        random, (steps, nodes) = np.random.default_rng(0), self.compute.shape
        in_order = np.tile(np.arange(nodes)[:, None], max(1, REPLAYED_NODES // nodes))
        repetitions = [
            self._varying[:, random.permuted(in_order, axis=0)]
            for _ in range(math.ceil(REPLAYED_STEPS / steps))
        ]
        resampled: Seconds = np.concatenate(repetitions) + self.slowness[:, None]
        return resampled


def _is_notable(wait: float, compute: float) -> bool:
    return wait > max(LATE_WAIT * compute, BRIEF)


def _seconds_on_shared_cores(processors: Sequence[Processor], cpu: Sequence[float]) -> float:
    """The longest time that some ranks need for a step because they outnumber their cores."""
    sharers: dict[Processor, list[float]] = {}
    for processor, seconds in zip(processors, cpu, strict=True):
        sharers.setdefault(processor, []).append(seconds)
    crowded = (sum(some) / one.cores for one, some in sharers.items() if len(some) > one.cores)
    return max(crowded, default=0.0)


def _as_one_segment(plan: Round, state: State) -> Round:
    """The round with one peer; unchanged if segments take turns, since one cannot."""
    units = {transfer.unit for stage in plan.stages for transfer in stage.receives}
    return with_one_peer(plan, 1) if len(units) == state.segments else plan


def _beats(method: Method, plans: Sequence[Round], *, delayed: bool) -> list[Beat]:
    """Repeat node 0's rounds as often as ``Timeline._resampled`` repeats the steps."""
    beats = [
        Beat(FREE_LINK, sources_of(plan), hidden=delayed and method.overlaps(plan))
        if plan.stages
        else Beat(0.0)
        for plan in plans
    ]
    return list(islice(cycle(beats), len(plans) * math.ceil(REPLAYED_STEPS / len(plans))))

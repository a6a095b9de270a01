"""Where each rank's time went, and which rank is slow.

A rank's *score* compares the time for which it computes in one step with that of the fastest rank,
and with that of its own best part of the run: 1 is as fast, 0.5 takes twice the time.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from statistics import median

from gossip_hvd.observe.account import COMPUTE, NODE
from gossip_hvd.tools.report.run import RankRun, Run

STRAGGLER = 0.75
"""A rank with a lower score is named."""

PARTS = 10
"""Parts of a run, the best of which is a rank's own best; each has at least ``FEWEST`` steps."""

FEWEST = 10


@dataclass(frozen=True)
class RankTimes:
    """Mean seconds of a step of one rank, and its scores.

    Attributes:
        rank: in the world.
        host: name of its machine.
        step: the whole step; the sum of the next four.
        compute: forward, backward, the optimizer, and all else that the program does.
        node: waiting for the gradients of its node's other ranks.
        exposed: waiting for other nodes while training stands still.
        work: planning, copying and mixing.
        hidden: messages travelled while the program computed.
        held_up: other ranks waited for this one; summed over them.
        score: compared with the fastest rank; 0 to 1.
        own_score: compared with its own best part of the run; 0 to 1.
        threads: part of the time for which our threads used a processor.
    """

    rank: int
    host: str
    step: float
    compute: float
    node: float
    exposed: float
    work: float
    hidden: float
    held_up: float
    score: float
    own_score: float
    threads: float

    @property
    def slow(self) -> bool:
        """Whether this rank is a straggler."""
        return min(self.score, self.own_score) < STRAGGLER


def rank_times(run: Run) -> list[RankTimes]:
    """The times of every rank, by rank."""
    held_up: dict[int, float] = defaultdict(float)
    computes: dict[int, list[float]] = {}
    for rank, its in run.ranks.items():
        for step in its.timed:
            for peer, seconds in step.waits.items():
                held_up[peer] += seconds
        computes[rank] = [step.seconds(COMPUTE) for step in its.timed]
    typical = {rank: median(times) for rank, times in computes.items() if times}
    fastest = min(typical.values(), default=0.0)
    return [
        _times_of(its, held_up[rank], fastest, typical[rank], computes[rank])
        for rank, its in sorted(run.ranks.items())
        if rank in typical
    ]


def _times_of(
    its: RankRun, held_up: float, fastest: float, typical: float, computes: list[float]
) -> RankTimes:
    steps, count = its.timed, len(its.timed)
    total = sum(step.duration for step in steps)
    until = steps[-1].parts[-1][2]  # since the start
    size = max(FEWEST, -(-len(computes) // PARTS))
    parts = [computes[i : i + size] for i in range(0, len(computes), size)]
    best = min([median(part) for part in parts if len(part) == size], default=typical)
    return RankTimes(
        its.rank,
        its.host,
        total / count,
        sum(step.seconds(COMPUTE) for step in steps) / count,
        sum(step.seconds(NODE) for step in steps) / count,
        sum(step.exposed for step in steps) / count,
        sum(step.work for step in steps) / count,
        sum(step.hidden for step in steps) / count,
        held_up / count,
        min(1.0, fastest / typical) if typical else 1.0,
        min(1.0, best / typical) if typical else 1.0,
        sum(its.threads.values()) / until,
    )

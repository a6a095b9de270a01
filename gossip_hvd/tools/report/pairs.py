"""Who met whom, how much they exchanged, and which pair of nodes is slow.

The rate of a pair counts only time for which a message was on its way. A rank sends nothing before
its peer has asked for it, so a rank that is late does not make its links look slow.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.tools.report.run import Run

Matrix = NDArray[np.float64]

SLOW = 0.5
"""A pair is slow if it has a lower part of the median rate,"""

MATTERS = 0.05
"""and if its transfer takes at least this part of a step."""

FEWEST = 3
"""Pairs that must have met before one of them is called slow."""


@dataclass(frozen=True, slots=True)
class Sent:
    """All messages of one stage of a round from one rank to another, on the common clock.

    Attributes:
        model: its key.
        flight: number of the exchange.
        stage: index of the stage.
        number: of the round.
        sender, receiver: world ranks.
        nbytes: bytes.
        sending: when the sender began to send the first, and had handed over the last.
        arriving: when the receiver had the first, and the last.
        busy: seconds for which a message was on its way.
    """

    model: str
    flight: int
    stage: int
    number: int
    sender: int
    receiver: int
    nbytes: int
    sending: tuple[float, float]
    arriving: tuple[float, float]
    busy: float


def messages(run: Run) -> Iterator[Sent]:
    """What every rank received in every round, if the sender's file tells of it too."""
    rounds = [
        (its, model, taken)
        for its in run.ranks.values()
        for model, rounds in its.rounds.items()
        for taken in rounds
    ]
    sent = {
        (model, taken.flight, passage.stage, its.rank, passage.peer): passage
        for its, model, taken in rounds
        for passage in taken.sent
    }
    for its, model, taken in rounds:
        for came in taken.received:
            left = sent.get((model, taken.flight, came.stage, came.peer, its.rank))
            if left is None:
                continue
            common = run.ranks[came.peer].common
            sending = common(left.first), common(left.last)
            arriving = its.common(came.first), its.common(came.last)
            yield Sent(
                model,
                taken.flight,
                came.stage,
                taken.number,
                came.peer,
                its.rank,
                came.nbytes,
                sending,
                arriving,
                left.busy + max(0.0, arriving[1] - sending[1]),
            )


@dataclass(frozen=True)
class Pairs:
    """What nodes sent to each other; row i, column j: node i received from node j.

    Attributes:
        rounds: number of rounds in which they met.
        nbytes: bytes.
        seconds: for which a message was on its way.
        step: seconds of one step.
    """

    rounds: Matrix
    nbytes: Matrix
    seconds: Matrix
    step: float

    @property
    def rate(self) -> Matrix:
        """Bytes a second while a message was on its way; NaN if they never met."""
        rate = np.full_like(self.nbytes, np.nan)
        return np.divide(self.nbytes, self.seconds, out=rate, where=self.seconds > 0)

    @property
    def slow(self) -> list[tuple[int, int]]:
        """Slow pairs as (receiver, sender), the slowest first."""
        rate = self.rate
        known = rate[np.isfinite(rate)]
        if known.size < FEWEST:
            return []
        matters = self.seconds >= MATTERS * self.step * self.rounds
        found = np.argwhere(matters & (rate < SLOW * float(np.median(known))))
        return sorted(((int(i), int(j)) for i, j in found), key=lambda pair: rate[pair])


def pairs(run: Run) -> Pairs:
    """Compare all pairs of nodes."""
    node_of = {rank: node for node, ranks in enumerate(run.nodes) for rank in ranks}
    size = len(run.nodes)
    rounds, nbytes, seconds = (np.zeros((size, size)) for _ in range(3))
    met: set[tuple[str, int, int, int]] = set()
    busy: dict[tuple[str, int, int, int, int], float] = {}
    for one in messages(run):
        ends = node_of[one.receiver], node_of[one.sender]
        if ends[0] != ends[1]:
            met.add((one.model, one.flight, *ends))
            nbytes[ends] += one.nbytes
            # The ranks of a node send their shares at the same time.
            key = (one.model, one.flight, one.stage, *ends)
            busy[key] = max(busy.get(key, 0.0), one.busy)
    for _, _, receiver, sender in met:
        rounds[receiver, sender] += 1
    for (_, _, _, receiver, sender), time in busy.items():
        seconds[receiver, sender] += time
    steps = [step for its in run.ranks.values() for step in its.timed]
    total = sum(step.duration for step in steps)
    return Pairs(rounds, nbytes, seconds, total / max(1, len(steps)))

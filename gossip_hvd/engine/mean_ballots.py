"""What the ranks vote on before an all-reduce may replace their gradients.

A vote gives the largest of each number, so a flag is set if any rank has set it, and a negated
number gives the least. Each entry is a number or an array, and has one shape on all ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, NamedTuple, TypeVar

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.failures.waits import Subject

Rows = Generator[Subject, None, Array]
"""Exchanges some numbers, and returns a row of them for each voter."""


class NodeBallot(NamedTuple):
    """A rank's vote in its node.

    Attributes:
        needs_exact: whether it objects to rounding the present gradients.
        has_changed: whether a gradient has changed after it was read.
        rms: the origin and the rounds of its running RMS.
        negated_rms: the same, negated.
        peaks: the largest magnitude of each tensor; empty in an exact round.
    """

    needs_exact: Any
    has_changed: Any
    rms: Array
    negated_rms: Array
    peaks: Array


class JobBallot(NamedTuple):
    """A node's vote among all nodes.

    Attributes:
        misfits: whether the mean must be exact.
        has_changed, rms, negated_rms: see ``NodeBallot``.
        has_infinite: whether a gradient of a quantized round is not finite.
        notes: of the method, with a row for each node; those of other nodes are minus infinity.
        has_unjudged: see ``ErrorCheck``; empty in a measured round.
        harms, noise: see ``Verdict``; empty unless the round is measured.
        turns: at which backward has finished each bucket for collectives; infinite to refuse them.
    """

    misfits: Any
    has_changed: Any
    has_infinite: Any
    rms: Array
    negated_rms: Array
    notes: Array
    has_unjudged: Any
    harms: Any
    noise: Any
    turns: Any

    @property
    def order(self) -> list[int]:
        """In which collectives send the buckets; empty if the messages take the wire."""
        turns = self.turns
        return [] if np.inf in turns else sorted(range(len(turns)), key=lambda i: (turns[i], -i))


Ballot = TypeVar("Ballot", NodeBallot, JobBallot)


def largest(own: Ballot, exchange: Callable[[Array], Rows]) -> Generator[Subject, None, Ballot]:
    """Vote, and return a ballot of arrays with the largest of each number."""
    entries = [np.asarray(entry, np.float64) for entry in own]
    numbers = (yield from exchange(np.concatenate(entries, axis=None))).max(axis=0)
    agreed = []
    for entry in entries:
        agreed.append(numbers[: entry.size].reshape(entry.shape))
        numbers = numbers[entry.size :]
    return type(own)(*agreed)

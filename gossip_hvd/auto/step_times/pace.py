"""How long steps take on average when each node waits for the nodes that it meets.

Node i ends its local step k at l_i(k) and begins step k + 1 at e_i(k). With t the seconds of the
round's exchange, S the nodes it receives from, and itself, and a(k) when round k has arrived:

    nothing exchanged   e_i(k) = l_i(k)
    exact mean          e_i(k) = max over all nodes of l_j(k) + t
    ATC                 e_i(k) = max over j in S of l_j(k) + t
    AWC                 e_i(k) = max(l_i(k), a_i(k − 1)) ;  a_i(k) = max over j in S of e_j(k) + t

Every node has the peers of node 0, shifted by its own number. For random peers this has the same
probabilities as their own draws.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.methods.plan import Round

Seconds = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Beat:
    """One round, as far as its time is concerned.

    Attributes:
        seconds: of its exchange; 0 if there is none.
        peers: the distances to the nodes it receives from; empty for an exact mean of all nodes.
        hidden: whether it runs during the next step.
    """

    seconds: float
    peers: frozenset[int] = frozenset()
    hidden: bool = False


def sources_of(plan: Round) -> frozenset[int]:
    """Return ``Beat.peers`` of a round of node 0."""
    stages = () if plan.blocking else plan.stages
    return frozenset(transfer.peer for stage in stages for transfer in stage.receives)


def pace(beats: Sequence[Beat], compute: Seconds) -> float:
    """Mean seconds of a step.

    Args:
        beats: the rounds, one after the other; the first half is not counted, so that a delay that
            is passed on from node to node has spread.
        compute: the seconds of each node's local steps, shape (steps, nodes, trials).
    """
    end = np.zeros(compute.shape[1:])
    arrived, half = np.zeros_like(end), np.zeros_like(end)
    for step, beat in enumerate(beats):
        if step == len(beats) // 2:
            half = end
        local = end + compute[step]
        if beat.hidden:
            end = np.maximum(local, arrived)
            arrived = _latest(end, beat.peers) + beat.seconds
            continue
        end = np.maximum(local, arrived)
        if beat.seconds:
            end = _latest(end, beat.peers) + beat.seconds
    return float(np.mean(end - half)) / (len(beats) - len(beats) // 2)


def _latest(times: Seconds, peers: Collection[int]) -> Seconds:
    """For each node, the latest time among itself and its peers."""
    if not peers:
        return np.broadcast_to(times.max(axis=0), times.shape)
    twice, latest = np.concatenate((times, times)), times.copy()
    for distance in peers:
        np.maximum(latest, twice[distance : distance + len(times)], out=latest)
    return latest

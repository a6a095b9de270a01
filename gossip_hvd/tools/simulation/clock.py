"""How long the steps would take on a cluster: modelled time, beside the values.

Each node i has its own time t_i. The seconds of an exchange are those of ``costs``, which ``python
-m gossip_hvd plan`` uses too. Who waits for whom is known here from the round itself:

    local step     t_i ← t_i + compute, and now and then a delay
    posted         a_i ← max(a_i, t_j for j = i and its peers) + seconds
    merged         t_i ← max(t_i, a_i)

a_i is the time at which the last exchange of node i ends: its link carries one after the other.
Of an exchange that starts during backward, the last two thirds of the computation, only the seconds
after it count; but all do if a node or one of its peers sends after the step.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.plan import Round
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.loads import load_of
from gossip_hvd.tools.costs.prediction import beat_of
from gossip_hvd.tools.costs.speeds import Speeds

Links = Sequence[tuple[Array, Array]]
"""Nodes that receive, and from whom, as equally long arrays."""


class Clock:
    """The times of all nodes.

    Args:
        job: the nodes, their model, and how long they compute.
        speeds: of the cluster.
        wire_dtype: the dtype to which values are rounded on the wire, or None.
        seed: decides who is late.
        lead: whether the method keeps the weights ahead of the replica (``Needs.lead``).

    Attributes:
        now: the time of each node in seconds, shape (nodes,).
    """

    def __init__(
        self,
        job: Job,
        speeds: Speeds,
        *,
        wire_dtype: str | None = None,
        seed: int = 0,
        lead: bool = False,
    ) -> None:
        self.now = np.zeros(job.nodes)
        self._job, self._speeds, self._wire_dtype = job, speeds, wire_dtype
        self._seed, self._steps, self._lead = seed, 0, lead
        self._last = np.zeros(job.nodes)
        self._arrivals: dict[int, tuple[Array, float]] = {}

    def computed(self) -> None:
        """All nodes have made a local step."""
        chance, delay = self._job.late
        random = np.random.default_rng([self._seed, self._steps])
        self.now += self._job.compute + delay * (random.random(len(self.now)) < chance)
        self._steps += 1

    def posted(
        self,
        plan: Round,
        links: Links | None,
        *,
        late: bool,
        early: Array | bool = False,
    ) -> None:
        """All nodes have posted a round.

        Args:
            plan: of the node that sends most; the exchange takes as long as there.
            links: who receives from whom; None if all wait for all.
            late: whether the round runs during the next step.
            early: whether it has started during backward, on all nodes or on each.
        """
        loads = [load_of(stage, self._job) for stage in plan.stages]
        beat = beat_of(
            loads, self._job, self._speeds, self._wire_dtype, hidden=late, lead=self._lead
        )
        seconds: Array | float = beat.seconds
        if np.any(early):
            after = beat_of(
                loads, self._job, self._speeds, self._wire_dtype, hidden=False, early=True
            )
            blocks = self._latest(
                np.zeros(len(self.now), bool) | np.logical_not(early), links, late=late
            )
            seconds = np.where(blocks, beat.seconds, after.seconds)
        self._last = np.maximum(self._latest(self.now, links, late=late), self._last) + seconds
        self._arrivals[plan.number] = self._last, beat.merging

    @staticmethod
    def _latest(values: Array, links: Links | None, *, late: bool) -> Array:
        """For each node, the largest of its own value and those of the peers that it waits for."""
        ready = values.copy()
        if links is None:
            ready[:] = ready.max()
        for nodes, peers in links or ():
            np.maximum.at(ready, nodes, values[peers])
            if not late:
                # Nobody goes on before the peers have taken what was sent to them.
                np.maximum.at(ready, peers, values[nodes])
        return ready

    def merged(self, number: int) -> None:
        """All nodes have waited for a round and merged it."""
        arrival, merging = self._arrivals.pop(number)
        self.now = np.maximum(self.now, arrival) + merging

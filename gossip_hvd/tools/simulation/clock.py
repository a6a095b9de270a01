"""How long the steps would take on a cluster: modelled time, beside the values.

Each node i has its own time t_i. The seconds of an exchange are those of ``costs``, which ``python
-m gossip_hvd plan`` uses too. Who waits for whom is known here from the round itself:

    local step     t_i ← t_i + compute, and now and then a delay
    posted         a_i ← max(a_i, t_j for j = i and its peers) + seconds
    merged         t_i ← max(t_i, a_i)

a_i is the time at which the last exchange of node i ends: its link carries one after the other.
Of an exchange that starts during backward, only the seconds that it does not hide count; but all do
if a node or one of its peers sends after the step. The codec's time follows when a round is merged.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gossip_hvd.auto.step_times.step_time import pipelined
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import BACKWARD, Round
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.prediction import terms_of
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
        late: the probability that a node is late in a step, and by how many seconds.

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
        late: tuple[float, float] = (0.0, 0.0),
    ) -> None:
        if not 0 <= late[0] <= 1:
            raise ConfigError(f"late={late}: expected a probability from 0 to 1.")
        self.now = np.zeros(job.nodes)
        self._job, self._speeds, self._wire_dtype = job, speeds, wire_dtype
        self._seed, self._steps, self._late = seed, 0, late
        self._last = np.zeros(job.nodes)
        self._arrivals: dict[int, tuple[Array, float]] = {}

    def computed(self) -> None:
        """All nodes have made a local step."""
        chance, delay = self._late
        random = np.random.default_rng([self._seed, self._steps])
        self.now += self._job.compute + delay * (random.random(len(self.now)) < chance)
        self._steps += 1

    def posted(
        self,
        method: Method,
        plan: Round,
        links: Links | None,
        *,
        late: bool,
        early: Array | bool = False,
    ) -> None:
        """All nodes have posted a round.

        Args:
            method: whose round it is.
            plan: of the node that sends most; the exchange takes as long as there.
            links: who receives from whom; None if all wait for all.
            late: whether the round runs during the next step.
            early: whether it has started during backward, on all nodes or on each.
        """
        terms = terms_of(plan, method, self._job, self._speeds, BACKWARD, self._wire_dtype)
        seconds: Array | float = terms.transfer + terms.latency
        if late:
            seconds = pipelined(self._job.compute, terms.transfer, terms.latency)
        elif np.any(early):
            blocks = self._latest(
                np.zeros(len(self.now), bool) | np.logical_not(early), links, late=late
            )
            seconds = np.where(blocks, seconds, seconds - terms.hidden)
        self._last = np.maximum(self._latest(self.now, links, late=late), self._last) + seconds
        self._arrivals[plan.number] = self._last, terms.codec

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
        arrival, codec = self._arrivals.pop(number)
        self.now = np.maximum(self.now, arrival) + codec

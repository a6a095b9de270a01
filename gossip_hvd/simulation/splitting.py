"""The two means of a round of ``split_allreduce``, on all nodes at once."""

from __future__ import annotations

from dataclasses import replace

from gossip_hvd.buffer.split import AGREEMENT, Split, flat_layout
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.methods.split_allreduce import TIMELY
from gossip_hvd.simulation.clock import Clock
from gossip_hvd.simulation.exchange import Turn
from gossip_hvd.simulation.mean import Mean
from gossip_hvd.simulation.table import Table
from gossip_hvd.topology.nodes import Cluster


class FlatMeans:
    """A vector of float32 numbers on every node.

    Attributes:
        values: shape (nodes, size).
    """

    def __init__(self, cluster: Cluster, method: Method, size: int) -> None:
        layout, nodes = flat_layout(size), len(cluster.nodes)
        self._table, self._method = Table(layout, nodes, method, [GRADIENTS]), method
        self._parts = layout.part_grid(nodes, cluster.node_sizes)
        self.values = self._table[GRADIENTS]

    def mean(self, turn: Turn) -> Mean:
        """Give every node the mean."""
        plan = self._method.plan(turn.states[0], turn.number, 0)
        return Mean(replace(turn, table=self._table), plan, self._parts)


class VectorSplitting:
    """What ``engine.splitting`` does on each rank.

    Args:
        cluster: the nodes.
        method: plans the late mean.
        split: of the model; one for all nodes.
        clock: is told what is sent, and what a step waits for.

    Attributes:
        stepped: whether the last gradient has had a step.
        replaced: whether a node has got other weights since.
    """

    def __init__(self, cluster: Cluster, method: Method, split: Split, clock: Clock | None) -> None:
        self._split, self._clock = split, clock
        self.stepped = self.replaced = False
        self._timely = FlatMeans(cluster, TIMELY, split.timely_size)
        self._late = FlatMeans(cluster, method, split.late_size)

    def run(self, turn: Turn) -> list[Mean]:
        """Replace the gradients of all nodes; returns the means, of which the last is late."""
        split, table, timely, late = self._split, turn.table, self._timely, self._late
        first, before, means = table.node(0).memory, late.values[0].copy(), []
        if turn.number % AGREEMENT == AGREEMENT - 1:
            split.propose(timely.values[0])
            timely.values[1:] = timely.values[0]
            means.append(timely.mean(turn))
            split.agree(timely.values[0])
        for node in range(table.nodes):
            own = timely.values[node], late.values[node]
            split.take(table.node(node).memory, *own, stepped=self.stepped, replaced=self.replaced)
        self.stepped = self.replaced = False
        means += timely.mean(turn), late.mean(turn)
        split.give(first, timely.values[0], before)
        if not split.calm.overlaps:
            split.complete(first, late.values[0])
        table[GRADIENTS][1:] = table[GRADIENTS][0]
        if self._clock is not None:
            self._time(self._clock, table[GRADIENTS].shape[1], means)
        return means

    def _time(self, clock: Clock, size: int, means: list[Mean]) -> None:
        """The link carries one mean after the other, so the last late one is over too."""
        for mean in means:
            late = mean is means[-1] and self._split.calm.overlaps
            part = mean.turn.table[GRADIENTS].shape[1] / size
            clock.posted(mean.plans[0], None, late=late, part=part)
            if not late:
                clock.merged(mean.turn.number)

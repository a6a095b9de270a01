"""Runs a method's ``Reducer`` on all nodes at once."""

from __future__ import annotations

from dataclasses import replace

from gossip_hvd.buffer.split import flat_layout
from gossip_hvd.methods.contract import Reducer, Vector
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.tools.simulation.clock import Clock
from gossip_hvd.tools.simulation.exchange import Turn
from gossip_hvd.tools.simulation.mean import Mean, PartGrids
from gossip_hvd.tools.simulation.table import Table
from gossip_hvd.topology.nodes import Cluster


class FlatMeans:
    """The vectors of a reducer on every node.

    Args:
        cluster: the nodes.
        reducer: one for all of them.
        clock: is told what is sent, and what a step waits for.
    """

    def __init__(self, cluster: Cluster, reducer: Reducer, clock: Clock | None) -> None:
        self.reducer, self._clock, nodes = reducer, clock, len(cluster.nodes)
        self._tables = {
            key: Table(flat_layout(size), nodes, method, [GRADIENTS])
            for key, (method, size) in reducer.vectors.items()
        }
        self._parts = {
            key: PartGrids(table.layout, nodes, cluster.node_sizes)
            for key, table in self._tables.items()
        }

    def run(self, turn: Turn) -> list[Mean]:
        """Replace the gradients of all nodes; returns the averages that were sent."""
        table, awaited = turn.table, 0
        vectors = {key: Vector(one[GRADIENTS], slice(None)) for key, one in self._tables.items()}
        nodes = [table.node(node).memory for node in range(table.nodes)]
        means: list[Mean] = []
        for key in self.reducer.round(turn.number, nodes, vectors):
            if key is None:
                awaited = len(means)
            else:
                plan = self.reducer.vectors[key][0].plan(turn.states[0], turn.number, 0)
                means.append(Mean(replace(turn, table=self._tables[key]), plan, self._parts[key]))
        table[GRADIENTS][1:] = table[GRADIENTS][0]
        if self._clock is not None:  # The link carries one average after the other.
            for i, mean in enumerate(means):
                part = mean.turn.table[GRADIENTS].shape[1] / table[GRADIENTS].shape[1]
                self._clock.posted(mean.plans[0], None, late=i >= awaited, part=part)
                if i < awaited:
                    self._clock.merged(mean.turn.number)
        return means

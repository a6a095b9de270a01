"""All ranks of a job that only measures, and the exchange of bytes between two of them."""

from __future__ import annotations

import time
from dataclasses import dataclass, replace

import numpy as np

from gossip_hvd.failures.waits import Facts, waiting
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport import Wire
from gossip_hvd.transport.world import World


@dataclass(frozen=True)
class Team:
    """All ranks of the job.

    Attributes:
        world: their small collectives.
        cluster: the nodes.
        wire: carries what is measured.
    """

    world: World
    cluster: Cluster
    wire: Wire

    @property
    def node(self) -> int:
        """This rank's node."""
        return self.cluster.node_of(self.world.rank)

    @property
    def index(self) -> int:
        """This rank's place in its node."""
        return self.cluster.node_rank(self.world.rank)

    @property
    def of_machines(self) -> Team:
        """The same ranks with each machine as a node, site by site."""
        machines = tuple(ranks for site in self.cluster.machines for ranks in site)
        return replace(self, cluster=Cluster(machines)) if machines else self

    def partner(self, node: int | None) -> int | None:
        """The rank with this rank's place in another node; None if there is none."""
        if node is None or self.index >= len(self.cluster.nodes[node]):
            return None
        return self.cluster.nodes[node][self.index]

    def longest(self, seconds: float) -> float:
        """The largest of all ranks' numbers; they go on from here at the same time."""
        values = np.array([seconds])
        self.world.reduce(values, "MAX", "a measurement")
        return float(values[0])

    def exchange(self, peer: int | None, nbytes: int) -> float:
        """Send bytes to a rank and receive as many; seconds until these have arrived."""
        if peer is None:
            return 0.0
        begin, arrived = time.perf_counter(), 0.0
        room, data = np.empty(nbytes, np.uint8), np.zeros(nbytes, np.uint8)
        size = self.wire.fragment or nbytes
        parts = [slice(start, start + size) for start in range(0, nbytes, size)]
        handles = [self.wire.receive(peer, 0, room[part]) for part in parts]
        coming = handles[-1]
        handles += [self.wire.send(peer, 0, data[part]) for part in parts]
        text = f"rank {self.world.rank} measures its link to rank {peer}"
        with waiting(Facts(text, (peer,))) as wait:
            while handles:
                for place in sorted(self.wire.test(handles), reverse=True):
                    if handles.pop(place) is coming:
                        arrived = time.perf_counter()
                if handles:
                    wait.check()
                    time.sleep(0)
        return arrived - begin

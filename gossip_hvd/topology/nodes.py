"""The nodes of a job: which ranks belong to which node.

A site is one node whose ranks span machines (``Cluster.machines``). So every method, timing and
framework sends one copy over an uplink, without a second engine. Checkpoint files and device meshes
belong to machines (``Cluster.flat``), which share no disk and no memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

from gossip_hvd.errors import ConfigError


@dataclass(frozen=True)
class Cluster:
    """All nodes of the job, as every rank knows them.

    Attributes:
        nodes: the world ranks of each node, in order; together they are all ranks.
        machines: if the nodes are sites, the ranks of each machine of each node; empty on a flat
            network. The ranks of a node need not be consecutive, nor those of a machine.
    """

    nodes: tuple[tuple[int, ...], ...]
    machines: tuple[tuple[tuple[int, ...], ...], ...] = ()

    @classmethod
    def grouped(cls, size: int, node_size: int) -> Cluster:
        """Each ``node_size`` consecutive ranks are a node; the last node may be smaller.

        Raises:
            ConfigError: if ``node_size`` is not between 1 and ``size``.
        """
        if not 1 <= node_size <= size:
            raise ConfigError(
                f"node_size={node_size}: expected 1 to {size}, the number of ranks. "
                "Start more ranks or make the virtual nodes smaller."
            )
        starts = range(0, size, node_size)
        return cls(tuple(tuple(range(a, min(a + node_size, size))) for a in starts))

    @classmethod
    def by_host(cls, hosts: Sequence[str]) -> Cluster:
        """Ranks with equal names in ``hosts``, which has one name for each rank, are a node."""
        found: dict[str, list[int]] = {}
        for rank, host in enumerate(hosts):
            found.setdefault(host, []).append(rank)
        return cls(tuple(tuple(ranks) for ranks in found.values()))

    def in_sites(self, sites: Iterable[Iterable[int]]) -> Cluster:
        """The cluster whose nodes are these groups of ranks, and whose machines are our nodes.

        Sites are numbered by their first ranks, so their order does not matter. If each site is
        one machine, the network is flat.
        """
        nodes = tuple(sorted(tuple(sorted(ranks)) for ranks in sites))
        if nodes == self.nodes:
            return self
        machines = []
        for ranks in nodes:
            found: dict[int, list[int]] = {}
            for rank in ranks:
                found.setdefault(self.node_of(rank), []).append(rank)
            machines.append(tuple(map(tuple, found.values())))
        return Cluster(nodes, tuple(machines))

    @cached_property
    def flat(self) -> Cluster:
        """The same ranks without sites: each machine is a node."""
        machines = sorted(ranks for site in self.machines for ranks in site)
        return Cluster(tuple(machines) or self.nodes)

    def machine_of(self, rank: int) -> tuple[int, ...]:
        """The ranks that share a node and a machine with this one; on a flat network, its node."""
        return self.flat.nodes[self.flat.node_of(rank)]

    def counterparts(self, rank: int) -> Cluster:
        """The ranks with this one's position in their machines, which must be equally large.

        Of a model that is sharded inside machines, they hold the same shards.
        """
        index = self.flat.node_rank(rank)
        if not self.machines:
            return Cluster(tuple((ranks[index],) for ranks in self.nodes))
        sites = [sorted(ranks[index] for ranks in site) for site in self.machines]
        alone = tuple(tuple((one,) for one in site) for site in sites)
        return Cluster(tuple(map(tuple, sites)), alone)

    @property
    def size(self) -> int:
        """Number of ranks."""
        return sum(len(ranks) for ranks in self.nodes)

    @property
    def node_sizes(self) -> tuple[int, ...]:
        """Number of ranks of each node."""
        return tuple(len(ranks) for ranks in self.nodes)

    @cached_property
    def _places(self) -> dict[int, tuple[int, int]]:
        return {r: (n, i) for n, ranks in enumerate(self.nodes) for i, r in enumerate(ranks)}

    def node_of(self, rank: int) -> int:
        """The node of a world rank."""
        return self._places[rank][0]

    def node_rank(self, rank: int) -> int:
        """The position of a world rank inside its node."""
        return self._places[rank][1]

    @cached_property
    def shares(self) -> tuple[float, ...]:
        """π_i = L_i / ΣL, by which sites of L_i ranks count in every mean (see ``plan.weighted``).

        Empty where nodes count equally: if sites are equally large, and on a flat network.
        """
        sizes, total = self.node_sizes, self.size
        return tuple(n / total for n in sizes) if self.machines and len(set(sizes)) > 1 else ()

    def node_samples(self, samples_of: Callable[[int], float]) -> list[float]:
        """What each node counts by, given each rank's samples; ``shares`` has counted the ranks."""
        totals = [sum(map(samples_of, ranks)) for ranks in self.nodes]
        if not self.shares:
            return totals
        return [total / size for total, size in zip(totals, self.node_sizes, strict=True)]

    def gradient_scale(self, node: int) -> float:
        """The factor n·Lᵢ/ΣL for the mean gradient of a node of Lᵢ ranks, with n nodes.

        With it, the mean over nodes follows the mean over ranks also if nodes have different sizes.
        It is 1 if all sizes are equal. Optimizers that divide by the gradient's size, such as Adam,
        undo it: with them every node counts the same.
        """
        return len(self.nodes) * len(self.nodes[node]) / self.size

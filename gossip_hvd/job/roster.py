"""Which nodes take part in the job, and which shard of the training data does each rank read?

``Roster`` is the interface, and gives the answers for a job whose nodes are fixed.
``anywhere/elastic/roster.py`` answers for a job in which nodes may be lost or join.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.world import World

Nodes = tuple[tuple[int, ...], ...]
"""The ranks of each node."""


class Roster:
    """The nodes of a job. A rank's *address* is the number with which it has connected."""

    def __init__(self, world: World, cluster: Cluster) -> None:
        self._world = world
        self._nodes = cluster.nodes

    @property
    def live_nodes(self) -> Nodes:
        """The addresses of the ranks of each node that is not lost; a wait asks in every poll.

        ``Session.cluster`` shows a loss only after a round or a collective, and renumbers ranks.
        """
        return self._nodes

    @property
    def data_nodes(self) -> Nodes:
        """The data shards of the ranks of each node that takes part."""
        return self._nodes

    @property
    def data_shard(self) -> tuple[int, int]:
        """This rank's shard of the training data, and the number of shards."""
        return self._world.rank, self._world.size

    @property
    def most_nodes(self) -> float:
        """The largest number of nodes that a round of this job may have."""
        return len(self._nodes)

    @property
    def stays_alone(self) -> bool:
        """Whether there is no other node, and none can come."""
        return self.most_nodes == 1

    @property
    def round_trip(self) -> float:
        """Seconds to the farthest node and back, as measured when the ranks connected."""
        return self._world.round_trip

    @property
    def joins(self) -> int:
        """How many nodes have joined the job since it has started."""
        return 0

    @property
    def is_joining(self) -> bool:
        """Whether this machine has returned to a running job, and does not take part yet."""
        return False

    @property
    def joins_sites(self) -> bool:
        """Whether this node gets its state from running sites, whose checkpoints it cannot see."""
        return False

    @property
    def joins_at_checkpoints(self) -> bool:
        """Whether nodes join when the job saves, since its script has no other place for it."""
        return False

    def data_rank_of(self, address: int) -> int:
        """Return the data shard of the rank with this address."""
        return address

    def addresses_of(self, ranks: Sequence[int]) -> tuple[int, ...]:
        """Return the addresses of ranks that are numbered as the program counts them now."""
        return tuple(ranks)

    def numbers_on_return(self) -> Mapping[str, int]:
        """Return the rank, size and node in the job of a machine that has not joined yet."""
        return {}

    def scale_changes(self, *, summed: bool) -> bool:
        """Return whether the factor for a node's gradient may change while the job runs."""
        return False

    def note_question(self, number: str) -> None:
        """Note that the script has asked for its ``"rank"``, ``"data_rank"`` or ``"is_main"``."""

    def keep_nodes(self, what: str) -> None:
        """Keep these nodes until the job ends, since ``what`` relies on them; all must call."""

    def refuse_new_nodes(self, what: str) -> None:
        """Let no node join from now on, since it could not get the state of ``what``; all call."""

    def take_only_replacements(self) -> None:
        """Note that the program cannot have more ranks than it has started with."""

"""Tells which nodes take part in a job that continues when nodes are lost, and that others join."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from gossip_hvd import messages
from gossip_hvd.anywhere.elastic.job import LastingJob
from gossip_hvd.anywhere.elastic.lost_rank_0 import LostRank0
from gossip_hvd.anywhere.elastic.view import View
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.roster import Nodes, Roster
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.world import World


class LastingRoster(Roster):
    """Answers by the job's views. ``Roster`` says what each member means."""

    def __init__(self, world: World, cluster: Cluster, job: LastingJob) -> None:
        super().__init__(world, cluster)
        self._job = job
        self._lost_rank_0 = LostRank0()

    def enter(self, view: View) -> None:
        """Take the nodes of the view in which the program runs from now on."""
        shards = self._job.connector.shards
        self._nodes = tuple(tuple(shards[rank] for rank in node) for node in view.nodes)
        data_ranks = [shards[rank] for rank in view.order]
        self._lost_rank_0.check_view(view.order[0], view.joined, data_ranks)

    @property
    def live_nodes(self) -> Nodes:
        return self._job.membership.view.nodes

    @property
    def data_shard(self) -> tuple[int, int]:
        """A rank keeps its shard when nodes are lost, and a new rank takes over a vacant one."""
        return self.data_rank_of(self._job.links.rank), self._job.connector.shard_count

    @property
    def most_nodes(self) -> float:
        return math.inf

    @property
    def round_trip(self) -> float:
        return self._job.links.round_trip

    @property
    def joins(self) -> int:
        return self._job.operations.program_view.joined

    @property
    def is_joining(self) -> bool:
        return self._job.membership.joining

    @property
    def joins_sites(self) -> bool:
        return self._job.connector.has_sites and self.is_joining

    @property
    def joins_at_checkpoints(self) -> bool:
        """A node that joins has got the answer from the running job."""
        connector = self._job.connector
        return connector.joins_at_checkpoints if self.is_joining else not connector.has_loop

    def data_rank_of(self, address: int) -> int:
        return self._job.connector.shards[address]

    def addresses_of(self, ranks: Sequence[int]) -> tuple[int, ...]:
        order = self._job.operations.program_view.order
        return tuple(order[rank] for rank in ranks if rank < len(order))

    def numbers_on_return(self) -> Mapping[str, int]:
        """Return the numbers of the lost machine whose data shards this one has taken over."""
        return self._job.connector.numbers_on_return() if self.is_joining else {}

    def scale_changes(self, *, summed: bool) -> bool:
        """The factor depends on the sizes of all sites, and for a sum on the number of nodes."""
        return summed or self._job.connector.has_sites

    def note_question(self, number: str) -> None:
        self._lost_rank_0.asked.add(number)

    def keep_nodes(self, what: str) -> None:
        if not self._job.membership.fixed:
            self.agree_on_view(what)
            self.fix_nodes(what)

    def fix_nodes(self, what: str) -> None:
        """Do what ``keep_nodes`` does, right after an operation of all ranks."""
        job = self._job
        if not job.membership.fixed:
            job.common_view = view = job.operations.program_view
            job.membership.fix(view.ranks, what)
            messages.warn(
                "fixed nodes",
                f"with {what}, this job needs all its nodes, and no other can join. It trains on, "
                "but the loss of a node will end it: save checkpoints as you train.",
                where="machine",
            )

    def refuse_new_nodes(self, what: str) -> None:
        membership = self._job.membership
        if membership.fixed:
            return
        self.agree_on_view(what)
        if not membership.closed_by:
            membership.close(what)
            messages.warn(
                "no new nodes",
                f"with {what}, this job continues if a node is lost, but no node can join it. To "
                "bring one back, start all again from a checkpoint.",
                where="machine",
            )

    def take_only_replacements(self) -> None:
        """Let a spare machine of another batch job wait until a machine is lost."""
        self._job.connector.can_grow = False

    def agree_on_view(self, what: str) -> None:
        """Wait until all ranks are in the same view; raises ConfigError on a node that joins."""
        if self.is_joining:
            raise ConfigError(
                f"no node can join a running job with {what}. Start all nodes again, from the "
                "last checkpoint."
            )
        self._world.barrier(what)

"""Makes the engines of a fault-tolerant job's models, each with the membership that it needs.

The first model has the job's own membership. A further model, and each shard of a sharded one, has
a membership that follows the job's (``followers.py``). Once the job's nodes are fixed, a new engine
needs none, since a loss ends the job.
"""

from __future__ import annotations

from typing import Any

from gossip_hvd.anywhere.elastic.engine import ElasticNodes
from gossip_hvd.anywhere.elastic.followers import FollowingKeepingNodes, FollowingNodes
from gossip_hvd.anywhere.elastic.job import ROUNDS, LastingJob
from gossip_hvd.anywhere.elastic.kept_state import KeepingNodes
from gossip_hvd.anywhere.elastic.view import Position, View
from gossip_hvd.anywhere.sockets.links import SocketWire
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.job.context import MakeContext
from gossip_hvd.methods import Method

CHANNELS = 1 << 44
"""Each model has this many channels; the rounds of a view have the one ``ROUNDS`` + its number."""

VOTES, ALL_VIEWS, FIXED = range(CHANNELS - 3, CHANNELS)
"""A model's channels for its membership, for messages that outlast a view, and for fixed nodes."""


class ModelEngines:
    """Makes the engine of one model, and a new one whenever its trained parameters change.

    Args:
        job: this rank's connections and membership.
        method: the model's.
        number: counts the models of the job from 0; equal on all ranks.
    """

    def __init__(self, job: LastingJob, method: Method, number: int) -> None:
        self._job, self._method, self._number = job, method, number
        self._nodes: ElasticNodes | None = None
        self._wire: tuple[int, SocketWire] | None = None
        self._engine: Engine | None = None
        self._offsets: list[int] = []  # of a sharded model: from this rank to each of its node

    @property
    def reductions(self) -> int:
        """The model's gradient reductions so far."""
        return self._engine.reductions if self._engine else 0

    def __call__(
        self, make_context: MakeContext, memory: Memory, *, sharded: bool, **options: Any
    ) -> Engine:
        """Make an engine; all ranks call, and an earlier engine has finished its rounds."""
        job, self._make_context = self._job, make_context
        if job.membership.fixed:
            cluster, wire = job.cluster(job.common_view), job.links.wire(self._channel(FIXED))
            context = make_context(cluster, job.links.rank, wire, memory)
            self._engine = Engine(context, self._method, **options)
            return self._engine
        nodes = self._nodes = self._nodes or self._new_nodes(sharded)
        with self._membership.lock:  # No vote must see the new engine at round 0.
            number = self._engine.number if self._engine else 0
            self._engine = Engine(
                nodes.first_context(memory), self._method, membership=nodes, **options
            )
            self._engine.continue_at(number)
        return self._engine

    def _new_nodes(self, sharded: bool) -> ElasticNodes:
        job, keeps = self._job, bool(self._method.surviving)
        self._membership, me = job.membership, job.links.rank
        kind: type[ElasticNodes] = KeepingNodes if keeps else ElasticNodes
        if sharded:
            node = next(node for node in job.common_view.nodes if me in node)
            self._offsets = [rank - me for rank in node]
        if sharded or self._number:
            index = self._offsets.index(0) if sharded else None
            self._membership = job.follow(self._channel(VOTES), index)
            kind = FollowingKeepingNodes if keeps else FollowingNodes
            if not self._number:  # The job's views then name a round only for messages.
                job.membership.position = lambda: Position(self.reductions)
        return kind(self._membership, self._context_in, job.links.wire(self._channel(ALL_VIEWS)))

    def _context_in(self, view: View, memory: Memory) -> RankContext:
        """This rank's context in a view; the wire of an earlier view is closed."""
        job, channel = self._job, self._channel(ROUNDS + view.number)
        job.operations.show(view if self._membership is job.membership else job.membership.view)
        if self._offsets:  # The context needs all ranks of these nodes, with all shards.
            nodes = (tuple(rank + offset for offset in self._offsets) for rank in view.order)
            view = View(view.number, tuple(nodes))
        if self._wire is None or self._wire[0] != channel:
            if self._wire is not None:
                self._wire[1].close()
            self._wire = channel, job.links.wire(channel)
        return self._make_context(job.cluster(view), job.links.rank, self._wire[1], memory)

    def _channel(self, offset: int) -> int:
        return self._number * CHANNELS + offset

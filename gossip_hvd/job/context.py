"""What belongs to one job on this rank: its ranks, nodes, operations and Horovod modules."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from gossip_hvd.collectives.named import NamedOperations
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.sigterm import Terminator
from gossip_hvd.failures.waits import Calls, Facts
from gossip_hvd.failures.watch import Watch
from gossip_hvd.job.lasting import LastingJob, LastingWorld
from gossip_hvd.job.notices import Notices
from gossip_hvd.membership.view import View
from gossip_hvd.observe.observation import Observation, Wanted
from gossip_hvd.settings import setting
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.mpi import MpiWire, Post
from gossip_hvd.transport.sockets import SocketPost
from gossip_hvd.transport.world import Part, World


class Horovod(Protocol):
    """The part of a ``horovod.<framework>`` module that a session needs."""

    def init(self, comm: Any = None, process_sets: Any = None) -> Any:
        """Start Horovod on a communicator."""

    def shutdown(self) -> Any:
        """Stop Horovod."""

    def is_initialized(self) -> bool:
        """Whether Horovod runs."""

    def rank(self) -> int:
        """Rank in Horovod's world."""

    def size(self) -> int:
        """Size of Horovod's world."""


@dataclass
class Session:
    """One job, from ``init`` to ``shutdown``.

    Attributes:
        world: all ranks.
        watch: checks how long every wait takes.
        cluster: the nodes.
        scope: ``"node"`` or ``"world"``.
        node_comm: the communicator of this rank's node.
        arguments: the arguments of ``init``.
        operations: operations of all ranks that are matched by name.
        post: sends the messages of the watch.
        notices: what rank 0 tells the user about the nodes' replicas.
        terminator: lets all ranks agree on their last step after a SIGTERM.
        process_sets: by framework, this node's Horovod process set; None for a node of one rank.
        node_sets: by framework, Horovod's process set of every node of several ranks; empty in
            scope ``"node"``.
        frameworks: the Horovod modules that run, by name.
        closers: functions by name that ``shutdown`` calls first, while all ranks still run.
        wires: the models' wires, by number; the number of a deleted one is used again.
        compared: packages that have the same version on all ranks.
        observation: what ``hvd.observe`` has made; None if nobody observes.
        lasting: with ``on_node_loss="continue"``, this rank's part in the job; otherwise None.
    """

    world: World
    watch: Watch
    cluster: Cluster
    scope: str
    node_comm: Any
    arguments: dict[str, Any]
    operations: NamedOperations
    post: Post | SocketPost
    notices: Notices
    terminator: Terminator
    process_sets: dict[str, Any] = field(default_factory=dict)
    node_sets: dict[str, dict[tuple[int, ...], Any]] = field(default_factory=dict)
    frameworks: dict[str, Horovod] = field(default_factory=dict)
    closers: dict[str, Callable[[], None]] = field(default_factory=dict)
    wires: weakref.WeakValueDictionary[int, MpiWire] = field(
        default_factory=weakref.WeakValueDictionary
    )
    compared: set[str] = field(default_factory=set)
    observation: Observation | None = None
    lasting: LastingJob | None = None

    @property
    def node(self) -> int:
        """This rank's node."""
        return self.cluster.node_of(self.world.rank)

    @property
    def node_ranks(self) -> tuple[int, ...]:
        """World ranks of this rank's node."""
        return self.cluster.nodes[self.node]

    @property
    def siblings(self) -> Part:
        """Small collectives of this node's ranks."""
        return self.world.part(self.node_comm, self.node_ranks)

    def observe(self, wanted: Wanted) -> Observation:
        """Observe the job from now on; ends an earlier observation. All ranks must call."""
        self.end_observation()
        wire = self.world.wire() if self.lasting is None else None
        self.observation = Observation(self.world, self.watch.activity, wanted, wire)
        self.observation.begin(*self._place)
        return self.observation

    def observe_new_nodes(self) -> None:
        """Observe nodes that have just joined, if all ranks are observed; all ranks must call."""
        assert self.lasting is not None
        observation = self.observation
        observed = observation is not None and observation.is_open
        every = self.world.allgather(b"yes" if observed else b"no", "observe")
        if observation is not None and b"no" not in every:
            start = self.lasting.membership.view.start.rounds
            observation.begin(*self._place, part=f"from-round-{start}")

    @property
    def _place(self) -> tuple[int, Cluster]:
        """This rank and the nodes, by the numbers with which messages are sent."""
        if self.lasting is None:
            return self.world.rank, self.cluster
        return self.lasting.links.rank, self.lasting.membership.view.cluster

    def end_observation(self) -> None:
        """End an observation, if there is one; all ranks must call."""
        if self.observation is None:
            return
        # A node that has joined may observe nothing, and then compares no clocks.
        if self.lasting is None:
            self.observation.compare_clocks()
        self.observation.close()

    def enter(self, view: View) -> None:
        """Count the ranks and nodes of this view from 0, also in this rank's record."""
        assert isinstance(self.world, LastingWorld)
        self.world.enter(view)
        self.cluster = view.renumbered
        activity = self.watch.activity
        activity.rank, activity.size = self._place[0], max(view.ranks) + 1
        activity.node = self.node

    def steady(self) -> AbstractContextManager[None]:
        """Within it ranks keep their numbers, also if one is lost; see ``LastingOperations``."""
        return nullcontext() if self.lasting is None else self.lasting.operations.steady()

    def require_abort(self, what: str) -> None:
        """Raise ConfigError if the job continues without lost nodes, which ``what`` cannot."""
        if self.lasting is not None:
            raise ConfigError(f"{what} does not work with on_node_loss='continue'.")

    @contextmanager
    def patient(self) -> Iterator[None]:
        """Within it, a wait may take ``GOSSIP_HVD_SHUTDOWN_TIMEOUT``, for example for a disk."""
        before = self.watch.patience
        limit = max(before.stop_after, setting("SHUTDOWN_TIMEOUT"))
        self.watch.patience = replace(before, stop_after=limit)
        try:
            yield
        finally:
            self.watch.patience = before

    def waits_for(
        self,
        ranks: Iterable[int],
        what: str,
        *,
        travels: bool = False,
        calls: Calls | None = None,
    ) -> Facts:
        """Describe a wait of this rank for other ranks in a common operation.

        Args:
            ranks: all ranks that take part.
            what: the operation, such as ``"start Horovod"``.
            travels: see ``Facts``.
            calls: the series of calls whose last one is waited for, if there is one.
        """
        me = self.world.rank
        others = tuple(rank for rank in ranks if rank != me)
        text = f"rank {me} (node {self.node}) waits for ranks {list(others)} to {what}"
        key, sequence = (calls.key, calls.begun) if calls else ("", 0)
        return Facts(text, others, travels=travels, key=key, sequence=sequence)

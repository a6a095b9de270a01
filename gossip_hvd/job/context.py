"""What belongs to one job on this rank: its ranks, nodes, operations and Horovod modules."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

from gossip_hvd.buffer.memory import Bytes, Memory
from gossip_hvd.collectives.named import NamedOperations
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.failures.sigterm import Terminator
from gossip_hvd.failures.waits import Calls, Facts
from gossip_hvd.failures.watch import Watch
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.batching import measure_batch_bytes
from gossip_hvd.job.collectives import Collectives
from gossip_hvd.job.horovod_cache import HorovodCache
from gossip_hvd.job.recovery import Recovery
from gossip_hvd.job.replica_state import ReplicaState
from gossip_hvd.job.reports import Reports
from gossip_hvd.job.roster import Roster
from gossip_hvd.job.shuffle import RingShuffle
from gossip_hvd.methods import Method
from gossip_hvd.observe.observation import Observation, Wanted
from gossip_hvd.settings import setting
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport import Mail, Wire
from gossip_hvd.transport.emulated import EmulatedLink, EmulatedWire
from gossip_hvd.transport.mpi import MpiWire
from gossip_hvd.transport.world import SHUTDOWN, Part, World

T = TypeVar("T")
MakeContext = Callable[[Cluster, int, Wire, Memory], RankContext]
"""Makes the context of a rank among these nodes."""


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


class Status(Protocol):
    """Follows a job's training for the user."""

    def count_step(self, model: int) -> None:
        """Note that the gradients of a step of the model with this number are complete."""

    def end_job(self) -> None:
        """Note that the job has ended, and its machines' models have been compared."""


class HostRanks(NamedTuple):
    """All ranks of the job as the host library knows them: Horovod, or ``torch.distributed``.

    Attributes:
        library: its name, as the job prints it.
        process_set: its set of all ranks.
    """

    library: str
    process_set: Any


@dataclass
class Session:
    """One job, from ``init`` to ``shutdown``; ``LastingSession`` is the kind that outlives nodes.

    Attributes:
        world: all ranks.
        roster: which nodes take part.
        collectives: how the ranks agree on a value.
        recovery: how saved state returns.
        watch: checks how long every wait takes.
        cluster: the nodes.
        scope: ``"node"`` or ``"world"``.
        node_comm: the communicator of this rank's node.
        arguments: the arguments of ``init``.
        operations: operations of all ranks that are matched by name.
        post: sends the messages of the watch.
        replicas: whether the nodes' weights differ.
        terminator: lets all ranks agree on their last step after a SIGTERM.
        process_sets: by framework, this node's Horovod process set; None for a node of one rank.
        node_sets: by framework, Horovod's process set of every node of several ranks; empty in
            scope ``"node"``.
        host_ranks: by framework, its host library's set of all ranks, if that may average them.
        frameworks: the Horovod modules that run, by name.
        with_join_fix: those that span all ranks, and can refuse an operation during ``join``.
            Horovod as released overflows a buffer then, so it gets only sums over all ranks.
        closers: functions by name that ``shutdown`` calls first, while all ranks still run.
        wires: the models' wires, by number; the number of a deleted one is used again.
        compared: packages that have the same version on all ranks.
        observation: what ``hvd.observe`` has made; None if nobody observes.
        reports: by which ranks compare their training; None until the first model is made.
        machine_comm: the communicator of this rank's machine, if nodes are sites.
        shard_set: Horovod's process set of the ranks of this site that hold the same shards of a
            sharded model; None if this rank is the only one.
        emulated: the slow link that the models' rounds take, if the user asks for one.
        own_job: if machines meet by address, what this node's launcher has started: MPI's module
            or the sockets that replace it, and the communicator of these ranks.
        disconnect: closes those sockets, as the last part of ``shutdown``.
        has_horovod: False if ``torch.distributed`` replaces it.
        accepts_loss: whether the user has chosen what follows the loss of a node.
        save_aside: saves the training beside the script's checkpoints, and returns the directory;
            None until the script has saved a checkpoint, or has tried to resume from one.
        status: what ``run`` shows of the job; None outside ``run``, and before the first model.
        error_at_the_end: what ``shutdown`` raises after it has ended the job.
        services: the state that features keep for this job, by its class; see ``service``.
        run_pending: runs the due rounds of all models; a rank calls it before it waits for all.
        batch_bytes: see ``job/batching.py``; measured when the first model is made.
        horovod_cache: empties Horovod's cache of responses before a ``join``.
    """

    world: World
    watch: Watch
    cluster: Cluster
    scope: str
    node_comm: Any
    arguments: dict[str, Any]
    operations: NamedOperations
    post: Mail
    replicas: ReplicaState
    terminator: Terminator
    roster: Roster
    collectives: Collectives
    recovery: Recovery
    process_sets: dict[str, Any] = field(default_factory=dict)
    node_sets: dict[str, dict[tuple[int, ...], Any]] = field(default_factory=dict)
    host_ranks: dict[str, HostRanks] = field(default_factory=dict)
    frameworks: dict[str, Horovod] = field(default_factory=dict)
    with_join_fix: set[str] = field(default_factory=set)
    closers: dict[str, Callable[[], None]] = field(default_factory=dict)
    wires: weakref.WeakValueDictionary[int, MpiWire] = field(
        default_factory=weakref.WeakValueDictionary
    )
    compared: set[str] = field(default_factory=set)
    observation: Observation | None = None
    reports: Reports | None = None
    machine_comm: Any = None
    shard_set: Any = None
    emulated: EmulatedLink | None = None
    own_job: tuple[Any, Any] | None = None
    disconnect: Callable[[], None] = field(default=lambda: None)
    has_horovod: bool = True
    accepts_loss: bool = False
    save_aside: Callable[[], Path] | None = None
    status: Status | None = None
    error_at_the_end: Exception | None = None
    services: dict[type, Any] = field(default_factory=dict)
    run_pending: Callable[[], None] = field(default=lambda: None)
    batch_bytes: int = 0

    def __post_init__(self) -> None:
        self.horovod_cache = HorovodCache(self.operations, self.frameworks)

    def service(self, kind: type[T], make: Callable[[], T] | None = None) -> T:
        """Return this job's only object of a class; the first call makes it, by ``make`` if given.

        A feature keeps its state here, so that the state ends with the job.
        """
        if kind not in self.services:
            self.services.setdefault(kind, (make or kind)())  # Another thread may have been faster.
        found: T = self.services[kind]
        return found

    @property
    def node(self) -> int:
        """This rank's node."""
        return self.cluster.node_of(self.world.rank)

    @property
    def node_ranks(self) -> tuple[int, ...]:
        """World ranks of this rank's node."""
        return self.cluster.nodes[self.node]

    @property
    def may_use_host(self) -> bool:
        """Whether the host library could average the gradients of several nodes.

        It survives no lost node, cannot reach machines that meet, and knows no emulated link.
        """
        is_plain = self.arguments["on_node_loss"] != "continue" and not setting("MEET")
        return is_plain and self.emulated is None and not self.roster.stays_alone

    def delegates(self, method: Method) -> bool:
        """Return whether Horovod alone carries out this method, so that no round runs.

        That is what ``method="allreduce"`` means if the user has asked for scope ``"world"``.
        """
        is_asked_for = self.arguments["horovod_scope"] == "world" and self.emulated is None
        return method.by_horovod and is_asked_for

    @property
    def reporting_rank(self) -> int:
        """The rank that prints and writes for this one: 0, or its machine's first if they meet.

        Machines that meet by address have a terminal and a disk each; other jobs have one for all.
        """
        return self.node_ranks[0] if self.own_job else 0

    @property
    def siblings(self) -> Part:
        """Small collectives of this node's ranks."""
        return self.world.part(self.node_comm, self.node_ranks)

    @property
    def machine(self) -> Part:
        """Small collectives of this machine's ranks; ``siblings`` unless nodes are sites."""
        if not self.cluster.machines:
            return self.siblings
        ranks = self.cluster.machine_of(self.world.rank)
        if self.machine_comm is None:
            self.machine_comm = self.siblings.among([*map(self.node_ranks.index, ranks)]).comm
        return self.world.part(self.machine_comm, ranks)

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
        peers = self.roster.addresses_of(others)  # The watchdog knows ranks by these.
        return Facts(text, peers, travels=travels, key=key, sequence=sequence)

    # ``LastingSession`` overrides the following, for a job that may lose nodes.

    def add_model(self, method: Method, nan_policy: str) -> Callable[..., Engine]:
        """Return the function that builds the engines of a new model; all ranks must call."""
        # The communicator of a model that all ranks have deleted is used again.
        taken = set[int]().union(*gather_values(self.world, sorted(self.wires), "wire"))
        place = next(number for number in range(len(taken) + 1) if number not in taken)
        real = self.wires[place] = self.world.wire(place)
        wire = real if self.emulated is None else EmulatedWire(real, self.emulated)
        if self.reports is None:
            post, ranks = self.world.post(), range(self.world.size)
            self.reports = Reports(post, self.world.rank, lambda: ranks)
            self.batch_bytes = measure_batch_bytes(self.world, self.cluster, wire)

        def make(
            make_context: MakeContext, memory: Memory, *, sharded: bool, **options: Any
        ) -> Engine:
            return Engine(
                make_context(self.cluster, self.world.rank, wire, memory), method, **options
            )

        return make

    def shuffle(self, shard: Sequence[Bytes], batch: int, seed: int) -> RingShuffle:
        """This rank's part in a ring shuffle of samples."""
        return RingShuffle(shard, batch, self.world.wire(), self.world.size, seed)

    def observe(self, wanted: Wanted) -> Observation:
        """Observe the job from now on; ends an earlier observation. All ranks must call."""
        self.end_observation()
        self.observation = Observation(self.world, self.watch.activity, wanted, self.world.wire())
        self.observation.begin(self.world.rank, self.cluster)
        return self.observation

    def end_observation(self) -> None:
        """End an observation, if there is one; all ranks must call."""
        if self.observation is not None:
            self.observation.compare_clocks()
            self.observation.close()

    def meet_at_the_end(self) -> None:
        """Finish all rounds and operations, and wait for all ranks."""
        for closer in self.closers.values():
            closer()
        self.end_observation()
        self.terminator.close()
        self.operations.leave()
        self.watch.activity.left = True
        self.world.barrier(SHUTDOWN)
        self.operations.close()
        if self.reports is not None:
            self.reports.poll()
        # A fast rank must not close Horovod or MPI while a slow one still uses it.
        self.world.barrier(SHUTDOWN)
        if self.reports is not None:
            self.reports.close()

"""The kind of session that continues when nodes are lost, and that new nodes can join."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from typing import Any, NoReturn

from gossip_hvd.buffer.memory import Bytes, Memory
from gossip_hvd.elastic.commits import Joining
from gossip_hvd.elastic.detection import advise_sites
from gossip_hvd.elastic.engine import ElasticNodes
from gossip_hvd.elastic.job import (
    SHUFFLES,
    LastingJob,
    LastingWorld,
    facts_of,
    start_lasting,
    without_fault_tolerance,
)
from gossip_hvd.elastic.kept_state import KeepingNodes
from gossip_hvd.elastic.shuffle import LastingShuffle
from gossip_hvd.elastic.view import View
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.state import Saved
from gossip_hvd.errors import ConfigError, NodeLostError
from gossip_hvd.failures.sigterm import Terminator
from gossip_hvd.failures.watch import Watch
from gossip_hvd.job.agreement import (
    BENEATH,
    Gatherer,
    digest,
    gather_values,
    require_agreement,
    versions,
)
from gossip_hvd.job.context import Commits, MakeContext, ProgramState, Session, T
from gossip_hvd.job.notices import Notices
from gossip_hvd.job.reports import Reports
from gossip_hvd.job.shuffle import RingShuffle
from gossip_hvd.job.sites import described
from gossip_hvd.methods import Method
from gossip_hvd.observe.observation import Observation, Wanted
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.topology.sites import AUTO
from gossip_hvd.transport.sockets.links import SocketPost
from gossip_hvd.transport.world import World

REPORTS, SHARD_VOTES = SHUFFLES - 1, SHUFFLES - 4
"""The channels of ``Session.reports`` and of the votes inside a node; ``new_nodes.py`` and
``rendezvous/connectivity.py`` have the two between them."""


@dataclass(kw_only=True)
class LastingSession(Session):
    """A session with ``on_node_loss="continue"``.

    Attributes:
        job: this rank's connections and membership.
        nodes: the membership of the job's only model, once it has one.
    """

    world: LastingWorld = field(kw_only=False)
    job: LastingJob
    nodes: ElasticNodes | None = None

    @property
    def most_nodes(self) -> float:
        """Others may join."""
        return math.inf

    @property
    def joins_sites(self) -> bool:
        """Until it has joined."""
        return self.job.connector.has_sites and self.job.membership.joining

    @property
    def data_shard(self) -> tuple[int, int]:
        """The shard stays when nodes are lost, and a new rank takes over a vacant one."""
        connector = self.job.connector
        return connector.shards[self.job.links.rank], connector.shard_count

    def data_rank_of(self, rank: int) -> int:
        """The engines keep the numbers with which ranks have connected."""
        return self.job.connector.shards[rank]

    @property
    def is_joining(self) -> bool:
        """Until the others have taken it in."""
        return self.job.membership.joining

    @property
    def joins(self) -> int:
        """As the program sees it."""
        return self.job.operations.program_view.joined

    def gather_for_job(self, what: str, mine: object, key: str = "") -> list[Any]:
        """A vacant data shard keeps its last value, or else gets that of the first rank."""
        connector, (shard, count) = self.job.connector, self.data_shard
        name = f"{what} {digest([key.encode()])}"
        if self.is_joining and (name not in connector.gathered or shard >= count):
            raise ConfigError(
                f"this machine cannot join: the running job has no place for it in {what} with "
                f"these settings. {key} Start it with the same program and data, in place of a "
                "lost machine, once the others train."
            )
        if not (self.is_joining or name in connector.inherited):
            found = dict(gather_values(self.world, [shard, mine], what))
            known = connector.gathered.get(name) or [found[min(found)]] * count
            values = [found.get(one, known[one]) for one in range(count)]
            connector.gathered = connector.gathered | {name: values}  # Another thread reads it.
        connector.inherited.discard(name)
        return connector.gathered[name]

    def gather_anew(self) -> None:
        """All ranks begin their training function again."""
        self.job.connector.inherited.clear()

    def scale_changes(self, *, summed: bool) -> bool:
        """It depends on the sizes of all sites, and for a sum on the number of nodes."""
        return summed or self.job.connector.has_sites

    def add_model(self, method: Method, nan_policy: str) -> Callable[..., Engine]:
        """Its engine takes a new context in every view."""
        job = self.job
        job.add_model(method, nan_policy)
        post = SocketPost(job.links, REPORTS)
        self.reports = Reports(post, post.rank, lambda: job.operations.program_view.order)

        def make(make_context: MakeContext, memory: Memory, **options: Any) -> Engine:
            def take(view: View, memory: Memory) -> RankContext:
                job.operations.show(view)
                return make_context(job.cluster(view), job.links.rank, job.new_wire(view), memory)

            kind = KeepingNodes if method.surviving else ElasticNodes
            self.nodes = nodes = kind(job.membership, take, job.links.wire(SHARD_VOTES))
            return Engine(nodes.first_context(memory), method, membership=nodes, **options)

        return make

    def resume(self, restore: Callable[[], None]) -> None:
        """A loop also begins again when a node has joined; then the job is ahead of its files."""
        if not (self.nodes and self.nodes.reductions):
            restore()

    def require_reachable(self, number: int) -> None:
        """No round that has begun, since the ranks agree on a view by the number of a round."""
        if self.nodes and (earliest := self.nodes.reductions) and number < earliest:
            raise ConfigError(
                f"this job is at round {earliest}, and with on_node_loss='continue' it "
                f"cannot go back to round {number}: restore a checkpoint before the first step."
            )

    def before_rebuilding(self, finish: Callable[[], None]) -> None:
        """Refused: the membership counts the rounds of one engine."""
        _refuse("a change of the parameters that are trained")

    def shuffle(self, shard: Sequence[Bytes], batch: int, seed: int) -> RingShuffle:
        """A ring that is closed anew in every epoch."""
        return LastingShuffle(shard, batch, self.job, self.world, seed)

    def require_equal(self, facts: Mapping[str, object]) -> None:
        """Compare them now, and on nodes that join later."""
        _require_equal(self.world, self.job, facts)

    def on_terminate(self, callback: Callable[[], None]) -> None:
        """Refused: the agreement rests on rank 0, which may be lost."""
        _refuse("on_terminate")

    def before_saving(self, drain: Callable[[], None]) -> None:
        """Merge the exchange: no node can rely on another one to send its part again."""
        drain()

    def read_checkpoint(
        self, nodes: Sequence[Sequence[int]], own: Callable[[], T], mean: Callable[[], T]
    ) -> T:
        """All start from the mean, see ``before_saving``."""
        return mean()

    def agreed_state(self, state: Mapping[str, Any], engine: Engine) -> Saved:
        """Refused, see ``before_saving``."""
        _refuse("gossip.load_state_dict")

    def commits(self, state: ProgramState, known: Commits) -> Commits:
        """Nodes join there."""
        if isinstance(known, Joining):
            return known
        return Joining(self.job, state, self._observe_new_nodes)

    def keep_nodes(self, what: str) -> None:
        """Refused."""
        _refuse(what)

    def count_alike(self, what: str, run_pending: Callable[[], None]) -> None:
        """Ranks notice a loss at different steps, but not after a common operation."""
        run_pending()
        self.world.barrier(what)

    def count_in_graph(self, once: Callable[[], T], in_every_run: Callable[[], T]) -> T:
        """A graph outlives the ranks for which it was traced."""
        return in_every_run()

    def gatherer(self, by_name: Gatherer) -> Gatherer:
        """One operation: between two, ranks may be lost."""
        return self.world

    def steady(self) -> AbstractContextManager[None]:
        """Also if one is lost."""
        return self.job.operations.steady()

    def with_same_ranks(self, action: Callable[[Gatherer], T]) -> T:
        """Call it again if nodes have been lost meanwhile."""
        while True:
            with suppress(RanksChangedError):
                return action(SameRanks(self.world, self.job))

    def observe(self, wanted: Wanted) -> Observation:
        """Observe without a wire between all ranks."""
        self.end_observation()
        self.observation = Observation(self.world, self.watch.activity, wanted, None)
        self.observation.begin(*self._place)
        return self.observation

    def _observe_new_nodes(self) -> None:
        """Observe nodes that have just joined, if all ranks are observed; all ranks must call."""
        observation = self.observation
        observed = observation is not None and observation.is_open
        every = self.world.allgather(b"yes" if observed else b"no", "observe")
        if observation is not None and b"no" not in every:
            start = self.job.membership.view.start.rounds
            observation.begin(*self._place, part=f"from-round-{start}")

    def end_observation(self) -> None:
        """Compare no clocks: a node that has joined may observe nothing."""
        if self.observation is not None:
            self.observation.close()

    def meet_at_the_end(self) -> None:
        """If the others train on, this program has ended early."""
        self.job.membership.leaving = True
        try:
            super().meet_at_the_end()
        except NodeLostError:
            self.job.stop()

    def enter(self, view: View) -> None:
        """Count the ranks and nodes of this view from 0, also in this rank's record."""
        self.world.enter(view)
        self.cluster = self.job.cluster(view, renumbered=True)
        shards = self.job.connector.shards
        self.sample_weight.nodes = tuple(tuple(shards[r] for r in node) for node in view.nodes)
        activity = self.watch.activity
        activity.rank, activity.size = self._place[0], max(view.ranks) + 1
        activity.node = self.node

    @property
    def _place(self) -> tuple[int, Cluster]:
        """This rank and the nodes, by the numbers with which messages are sent."""
        return self.job.links.rank, self.job.cluster(self.job.membership.view)


def lasting_session(MPI: Any, comm: Any, watch: Watch, arguments: dict[str, Any]) -> Session:
    """Connect nodes that are MPI jobs of their own, and make the session."""
    job = start_lasting(MPI, comm, arguments)
    world = LastingWorld(MPI, comm, job)
    _require_equal(world, job, {**versions(BENEATH), **facts_of(MPI)})
    advise_sites(world, job, wanted=arguments["sites"] == AUTO)
    view = job.operations.program_view  # A node may be lost before all have started.
    cluster = job.cluster(view, renumbered=True)
    session = LastingSession(
        world,
        watch,
        cluster,
        arguments["horovod_scope"],
        comm.Dup(),
        arguments,
        job.operations,
        job.post,
        Notices(world.rank, len(cluster.nodes)),
        Terminator(world.rank, world.size, watch.mailbox),
        job=job,
    )
    if len(cluster.flat.nodes) > len(cluster.nodes) and not session.joins_sites:
        session.notices.tells(f"{described(cluster)}.")
    session.enter(view)
    job.operations.listeners.append(session.enter)
    return session


def _refuse(what: str) -> NoReturn:
    raise ConfigError(
        f"{what} does not work with on_node_loss='continue'.{without_fault_tolerance()}"
    )


def _require_equal(world: World, job: LastingJob, facts: Mapping[str, object]) -> None:
    require_agreement(world, "init", facts)
    job.facts.update((name, str(value)) for name, value in facts.items())


class RanksChangedError(Exception):
    """Since the first operation nodes have been lost; raised on all ranks at the same one."""


class SameRanks:
    """All ranks, as long as they stay the same ones."""

    def __init__(self, world: LastingWorld, lasting: LastingJob) -> None:
        self._world, self._operations = world, lasting.operations
        world.barrier("a common start")  # From here on all ranks count the same ones.
        self.rank, self._view = world.rank, self._operations.program_view

    def allgather(self, data: bytes, what: str) -> list[bytes]:
        """See ``World.allgather``.

        Raises:
            RanksChangedError: on every rank, if a node has been lost.
        """
        every = self._world.allgather(data, what)
        if self._operations.program_view is not self._view:
            raise RanksChangedError
        return every

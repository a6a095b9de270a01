"""The kind of session that continues when nodes are lost, and that new nodes can join."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

from gossip_hvd import messages
from gossip_hvd.anywhere.elastic.collectives import LastingCollectives
from gossip_hvd.anywhere.elastic.job import (
    SHUFFLES,
    LastingJob,
    LastingWorld,
    shared_facts,
    start_lasting,
)
from gossip_hvd.anywhere.elastic.models import ModelEngines
from gossip_hvd.anywhere.elastic.out_of_steps import OutOfSteps
from gossip_hvd.anywhere.elastic.recovery import LastingRecovery
from gossip_hvd.anywhere.elastic.roster import LastingRoster
from gossip_hvd.anywhere.elastic.shuffle import LastingShuffle
from gossip_hvd.anywhere.elastic.view import Nodes, View
from gossip_hvd.anywhere.rendezvous.lost_rows import lost_rows_of
from gossip_hvd.anywhere.sockets.links import SocketPost
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.engine import Engine
from gossip_hvd.errors import NodeLostError
from gossip_hvd.failures.sigterm import Terminator
from gossip_hvd.failures.watch import Watch
from gossip_hvd.job.context import Session
from gossip_hvd.job.recovery import Recovery
from gossip_hvd.job.replica_state import ReplicaState
from gossip_hvd.job.reports import Reports
from gossip_hvd.job.shuffle import RingShuffle
from gossip_hvd.job.sites import described
from gossip_hvd.methods import Method
from gossip_hvd.methods.support import why_no_node_loss
from gossip_hvd.observe.observation import Observation, Wanted
from gossip_hvd.settings import setting
from gossip_hvd.topology.nodes import Cluster

REPORTS, WATCH = SHUFFLES - 1, SHUFFLES - 4
"""The channels of ``Session.reports`` and of the watchdog; ``new_nodes.py`` and
``anywhere/rendezvous/connectivity.py`` have the two between them."""


@dataclass(kw_only=True)
class LastingSession(Session):
    """A session with ``on_node_loss="continue"``.

    Attributes:
        job: this rank's connections and membership.
        models: by their numbers, what makes the engines of the models that still exist.
        model_count: how many models the job has had.
        out_of_steps: takes out a node whose loop has ended while the others train on.
    """

    world: LastingWorld = field(kw_only=False)
    roster: LastingRoster = field(kw_only=False)
    recovery: Recovery = field(init=False)
    job: LastingJob
    models: WeakValueDictionary[int, ModelEngines] = field(default_factory=WeakValueDictionary)
    model_count: int = 0
    out_of_steps: OutOfSteps | None = None

    def add_model(self, method: Method, nan_policy: str) -> Callable[..., Engine]:
        """Make engines that take a new context in every view, unless the model needs all nodes."""
        job, number = self.job, self.model_count
        self.model_count += 1
        if nan_policy == "skip":  # The exact mean after a loss cannot leave values out.
            self.roster.keep_nodes("nan_policy='skip'")
        elif why_no_node_loss(method, len(job.membership.others.nodes)):
            self.roster.keep_nodes(f"method {method.name!r}, which needs this number of nodes")
        elif not job.membership.fixed:
            self.world.barrier("a new optimizer")  # A membership of its own begins in this view.
            job.common_view = job.operations.program_view
        if self.reports is None:
            post = SocketPost(job.links, REPORTS)
            self.reports = Reports(post, post.rank, lambda: job.operations.program_view.order)
        self.models[number] = engines = ModelEngines(job, method, number)
        return engines

    def reductions(self) -> dict[int, int]:
        """By the number of each model, its gradient reductions so far."""
        return {number: model.reductions for number, model in [*self.models.items()]}

    def newest_model_has_trained(self) -> bool:
        """Return whether the model that was made last has reduced gradients."""
        return bool(self.reductions().get(self.model_count - 1))

    def shuffle(self, shard: Sequence[Bytes], batch: int, seed: int) -> RingShuffle:
        """Return a ring shuffle whose ring is made anew, of the live ranks, in every epoch."""
        return LastingShuffle(shard, batch, self.job, self.world, seed)

    def observe(self, wanted: Wanted) -> Observation:
        """Observe without a wire between all ranks."""
        self.end_observation()
        self.observation = Observation(self.world, self.watch.activity, wanted, None)
        self.observation.begin(*self._place)
        return self.observation

    def observe_new_nodes(self) -> None:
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
        """Wait for all ranks, and warn if this program has ended while the others train on."""
        membership = self.job.membership
        has_left, membership.leaving = bool(membership.failure), True
        steps = max(self.reductions().values(), default=0)
        try:
            super().meet_at_the_end()
        except NodeLostError:
            if not has_left and self.world.rank == self.node_ranks[0]:
                messages.warn(
                    "ended alone",
                    f"the program has ended here after {steps} steps, without the other nodes: "
                    f"{membership.failure}",
                )
            self.terminator.close()
            self.job.stop()

    def watch_over_nodes(self) -> None:
        """Connect the watchdog, and with it the agreement on a stop, to the ranks of each view."""
        job, membership = self.job, self.job.membership

        def nodes() -> Nodes:
            view = membership.view
            return () if membership.joining else (view.order,) if membership.fixed else view.nodes

        def withdraw() -> None:
            self.siblings.barrier("leaving the job")  # Some may still be saving.
            job.withdraw(f"rank {job.links.rank} has left the job after SIGTERM.")

        self.terminator.nodes, self.terminator.withdraw = nodes, withdraw
        self.terminator.agreement.require_job = membership.require_view
        if setting("MEET"):
            self.terminator.check_step = lost_rows_of(self).check_step
            self.terminator.going_on = lost_rows_of(self).after_saving
        job.operations.terminator = self.terminator
        self.out_of_steps = OutOfSteps(job, self.watch, self.reductions)
        self.watch.add_listener(self.out_of_steps)
        self.watch.outlive_others(job.links.rank, lambda: membership.view.order)
        self.watch.add_listener(self.terminator)
        self.watch.connect(SocketPost(job.links, WATCH))

    def enter(self, view: View) -> None:
        """Count the ranks and nodes of this view from 0, also in this rank's record."""
        self.world.enter(view)
        self.cluster = self.job.cluster(view, renumbered=True)
        self.roster.enter(view)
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
    collectives = LastingCollectives(world, job)
    collectives.require_equal(shared_facts())
    view = job.operations.program_view  # A node may be lost before all have started.
    cluster = job.cluster(view, renumbered=True)
    session = LastingSession(
        world,
        watch,
        cluster,
        "node",
        comm.Dup(),
        arguments,
        job.operations,
        job.post,
        ReplicaState(len(cluster.nodes)),
        Terminator(job.links.rank, world.size, watch.mailbox),
        LastingRoster(world, cluster, job),
        collectives,
        job=job,
    )
    session.recovery = LastingRecovery(
        session,
        session.job,
        session.roster,
        session.newest_model_has_trained,
        session.observe_new_nodes,
    )
    if len(cluster.flat.nodes) > len(cluster.nodes) and not (
        session.roster.joins_sites or world.rank
    ):
        messages.inform("sites", f"{described(cluster)}.")
    session.enter(view)
    job.operations.listeners.append(session.enter)
    job.operations.fix_nodes = session.roster.fix_nodes
    session.watch_over_nodes()
    return session

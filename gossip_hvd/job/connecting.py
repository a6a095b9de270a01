"""Makes the session of ranks that all stay until the job ends."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from gossip_hvd import __version__, messages
from gossip_hvd.collectives.operations import Operations
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.sigterm import Terminator
from gossip_hvd.failures.watch import Watch
from gossip_hvd.job.agreement import require_agreement
from gossip_hvd.job.collectives import Collectives
from gossip_hvd.job.context import Session
from gossip_hvd.job.first_lines import emulating, one_node
from gossip_hvd.job.guard import guarded
from gossip_hvd.job.recovery import Recovery
from gossip_hvd.job.replica_state import ReplicaState
from gossip_hvd.job.roster import Roster
from gossip_hvd.job.scope import choose_scope
from gossip_hvd.job.sites import ONE_SITE, described, find_nodes
from gossip_hvd.methods.recipes import BASELINE
from gossip_hvd.settings import setting, shared_settings, stall_limits
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.topology.sites import AUTO
from gossip_hvd.transport.emulated import EmulatedLink
from gossip_hvd.transport.world import World


@contextmanager
def new_watchdog(MPI: Any, comm: Any, *, is_node: bool = False) -> Iterator[Watch]:
    """Start the job's watchdog, and stop it again if the job is refused within this context."""
    watch = guarded(MPI, comm, is_node=is_node)
    try:
        yield watch
    except ConfigError:
        watch.close()  # The program may catch the error, go on without us, and end MPI.
        raise


def connect_ranks(
    MPI: Any, comm: Any, watch: Watch, arguments: dict[str, Any], met: Cluster | None
) -> Session:
    """Connect all ranks, compare their settings, and make the session; ``met`` are known nodes."""
    world = getattr(MPI, "World", World)(MPI, comm)
    watch.activity.calls.add(world.calls)
    post = world.post()
    terminator = Terminator(world.rank, world.size, watch.mailbox)
    watch.add_listener(terminator)
    watch.connect(post)
    scope, node_size = arguments["horovod_scope"], arguments["node_size"]
    require_agreement(
        world,
        "init",
        {
            "the version of gossip_hvd": __version__,
            "the version of MPI": MPI.Get_library_version(),
            "horovod_scope": scope,
            "node_size": node_size,
            "sites": arguments["sites"],
            "the limits of waits": stall_limits(),
            **shared_settings(),
        },
    )
    if (link := setting("EMULATE_LINK")) and node_size is None and len({*world.hosts}) == 1:
        node_size = 1
    cluster = met or find_nodes(world, node_size, arguments["sites"])
    world.divide(cluster)
    node_comm = world.split(cluster.node_of(world.rank))
    if len(cluster.nodes) == 1 and world.rank == 0:
        messages.warn("one node", ONE_SITE if cluster.machines else one_node(world.size))
    watch.activity.node = cluster.node_of(world.rank)
    operations = Operations(world, watch)
    replicas = ReplicaState(len(cluster.nodes))
    was_declared = not met and arguments["sites"] != AUTO  # Sites that were found have been told.
    if cluster.machines and was_declared and world.rank == 0:
        messages.inform("sites", f"{described(cluster)}.")
    is_off = setting("METHOD") == BASELINE and not link  # Then Horovod spans links of any length.
    round_trip = 0.0 if is_off else world.round_trip
    session = Session(
        world,
        watch,
        cluster,
        choose_scope(scope, cluster, round_trip, is_one_mpi_job=type(world) is World),
        node_comm,
        arguments,
        operations,
        post,
        replicas,
        terminator,
        Roster(world, cluster),
        Collectives(world, cluster),
        Recovery(world, cluster, detects_sites=arguments["sites"] == AUTO),
    )
    world.monitor_packet_loss(watch)
    if link and not met:  # Machines that meet have slowed their sockets down.
        bits, round_trip = link
        session.emulated = EmulatedLink(bits, round_trip, session.node_ranks)
        if not world.rank:
            messages.warn("emulated link", emulating(bits, round_trip, everything=False))
    if cluster.machines:
        session.machine_comm = world.split(cluster.flat.node_of(world.rank))
    return session

"""Connects a node that was started as a job of its own with the other nodes.

Every such job starts the same way: open the port, learn the roster, connect, check. The roster
comes from a meeting at ``GOSSIP_HVD_MEET``, or ``launch`` states it in ``GOSSIP_HVD_NODES``, since
it knows the hosts. A node that comes later finds the running job by the same meeting.
"""

from __future__ import annotations

import itertools
import secrets
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from gossip_hvd import __version__, messages
from gossip_hvd.anywhere.rendezvous.connectivity import require_connected
from gossip_hvd.anywhere.rendezvous.identity import (
    IDENTITY,
    Identity,
    read_identity,
    report_mixed_jobs,
    with_partners,
)
from gossip_hvd.anywhere.rendezvous.meeting import Json, Meeting
from gossip_hvd.anywhere.rendezvous.port import NodeRanks, open_port
from gossip_hvd.anywhere.rendezvous.run_folder import current_run, current_task
from gossip_hvd.anywhere.sockets.channel import TIMEOUT, Address, Endpoint, Tls, endpoints_of
from gossip_hvd.anywhere.sockets.connect import Mesh
from gossip_hvd.anywhere.sockets.secret import tls_of
from gossip_hvd.anywhere.sockets.server import Server
from gossip_hvd.errors import ConfigError, GossipError
from gossip_hvd.quantities import counted
from gossip_hvd.settings import PREFIX, setting, stall_limits
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.interfaces import address_towards

JOIN_TIMEOUT = 60.0
"""Seconds after which a node that may only join gives up: the job has ended."""

Nodes = tuple[tuple[int, ...], ...]


@dataclass(frozen=True)
class Arrival:
    """What one rank has when its node has found the others.

    Attributes:
        links: to all ranks of a new job. If the node is to join, so far to its own ranks only.
        nodes: the ranks of each node; if the node is to join, only its own.
        has_sites: whether nodes may span hosts and differ in size.
        application: of this node; see ``Meeting``.
        meeting_addresses: where a node may wait for the job later on.
        job: the description of the running job that the node is to join; None in a new job.
    """

    links: Mesh
    nodes: Nodes
    has_sites: bool
    application: Json
    meeting_addresses: Sequence[Address]
    job: Json | None = None

    @property
    def cluster(self) -> Cluster:
        """The nodes with their machines."""
        return Cluster(self.nodes, tuple(machines_of(node, self.links) for node in self.nodes))


def machines_of(node: Sequence[int], links: Mesh) -> Nodes:
    """Divide the ranks of a node by their hosts."""
    by_host = itertools.groupby(node, lambda rank: links.endpoints[rank].host)
    return tuple(tuple(ranks) for _, ranks in by_host)


def call_timeout() -> float:
    """Seconds that a step of making a connection may take: on slower links users set more."""
    return float(max(TIMEOUT, setting("LOSS_PATIENCE")))


def startup_timeout() -> float:
    """Seconds for which the nodes that ``launch`` has started wait for one that does not come."""
    return float(min(stall_limits()[1], 3600.0))


def configured_tls() -> Tls | None:
    """Return the TLS contexts of ``GOSSIP_HVD_SECRET``; None if that is not set.

    Raises:
        ConfigError: if it is missing although machines meet by address.
    """
    if secret := setting("SECRET"):
        return tls_of(secret)
    if setting("MEET"):
        raise ConfigError(
            f"{PREFIX}MEET is set, but {PREFIX}SECRET is not. Make a secret with "
            "`python -m gossip_hvd secret`, and set the variable to it on every machine."
        )
    return None


def arrive(mpi: Any, comm: Any, on_node_loss: str) -> Arrival:
    """Find the other nodes and connect with them; all ranks of this node must call.

    Args:
        mpi: MPI's module, or the sockets that replace it.
        comm: the ranks of this node.
        on_node_loss: this job's setting, which must be equal on all nodes.

    Raises:
        ConfigError: if settings cannot work, or differ between the nodes.
        NoJobError: if the others do not come in time.
        PeerLostError: if two nodes cannot connect.
    """
    ranks, stated = NodeRanks(mpi, comm), _stated_nodes(comm.Get_size())
    addresses = setting("JOIN") or setting("MEET") or ()
    number = 0 if setting("JOIN") else setting("NODE") or 0
    server, application = open_node(ranks, stated, number, on_node_loss)
    if not addresses:
        roster = [{"name": node[0][0], "places": endpoints_of(node)} for node in stated]
        return _begin(roster, number, ranks, server, application, [node[0] for node in stated])
    seconds = min(JOIN_TIMEOUT, stall_limits()[1]) if stated else setting("MEET_TIMEOUT")

    def meet() -> Json:
        nodes = None if stated else setting("MACHINES")
        moved = not stated and has_moved(server)
        meeting = Meeting(server, application, addresses, nodes, call_timeout(), moved)
        meeting.was_checked = current_run() is not None
        return meeting.wait(seconds)

    try:
        found = ranks.gather(dict if ranks.rank else meet)[0]
    except GossipError:
        server.close()
        raise
    application = found["application"]
    if "job" in found:
        own = tuple(range(application["first"], application["first"] + ranks.size))
        links = _mesh([application], (own,), own[ranks.rank], server)
        return Arrival(
            links, (own,), not found["job"]["ranks"], application, addresses, found["job"]
        )
    number = [one["id"] for one in found["roster"]].index(application["id"])
    return _begin(found["roster"], number, ranks, server, application, addresses)


def open_node(
    ranks: NodeRanks,
    stated: Sequence[Sequence[Address]],
    number: int,
    on_node_loss: str | None = None,
) -> tuple[Server, Json]:
    """Open this node's ports, and return this rank's server with the node's application.

    Args:
        ranks: of this node; all must call.
        stated: the addresses of the ranks of each node, if ``launch`` has stated them.
        number: of this node among those.
        on_node_loss: this job's setting; None before the program, which may choose it, has started.
    """
    identity = read_identity(len(set(ranks.gather(socket.gethostname))))
    server, places = _open(ranks, stated[number] if stated else None, configured_tls(), identity)
    facts = {"the version of gossip_hvd": __version__, f"{PREFIX}MACHINES": setting("MACHINES")}
    if on_node_loss is not None:
        facts[f"{PREFIX}ON_NODE_LOSS"] = on_node_loss
    task = current_task()
    facts |= task.get("facts", {})
    return server, {
        "id": secrets.randbits(61),
        "name": socket.gethostname(),
        "order": number,
        IDENTITY: identity,
        "facts": facts,
        "seed": task.get("seed"),
        "places": [[*place] for place in places],
        "announced": bool(stated or setting("ANNOUNCE")),
    }


def has_moved(server: Server) -> bool:
    """Return whether this machine listens on a free port, since it could not open the meeting's."""
    return not (setting("LISTEN") or server.address[1] == setting("MEET")[0][1])


def _stated_nodes(size: int) -> list[list[Address]]:
    """Return the address of each rank of each node, as ``launch`` states them; else none."""
    listed, node, sizes = setting("NODES"), setting("NODE"), setting("NODE_RANKS")
    if setting("MEET"):
        if listed or setting("JOIN"):
            raise ConfigError(
                f"{PREFIX}MEET is set, but it is only for jobs that `launch` does not start. Unset "
                "it, or start the program on each machine yourself."
            )
        return []
    if listed is None or node is None or (not setting("JOIN") and node >= len(sizes or listed)):
        raise ConfigError(
            "with on_node_loss='continue' each node must be an MPI job of its own. Start the job "
            "with `python -m gossip_hvd launch --hosts a,b,c python train.py`, or set "
            f"{PREFIX}MEET on every machine."
        )
    if not sizes:
        return [[address] * size for address in listed]
    if (sum(sizes), sizes[0 if setting("JOIN") else node]) != (len(listed), size):
        raise ConfigError(
            f"this site has {size} ranks, but {PREFIX}NODE_RANKS and {PREFIX}NODES give it another "
            "number. Give launch the program itself, without mpirun."
        )
    return [[listed[rank] for rank in node] for node in _numbered(sizes)]


def _open(
    ranks: NodeRanks, stated: Sequence[Address] | None, tls: Tls | None, identity: Identity
) -> tuple[Server, list[Endpoint]]:
    """Open the ports of this node; returns this rank's server, and the endpoints of all ranks."""
    given, job = setting("LISTEN"), setting("JOB")
    if stated:
        own = stated[ranks.rank]
        server, _ = open_port(ranks, own, given or ("", own[1]), None, job, tls, identity)
        return server, endpoints_of(stated)
    host, port = setting("MEET")[0]
    address, meeting_address = (given, None) if given else (("", port), (host, port))
    server, slot = open_port(
        ranks, socket.gethostname(), address, meeting_address, job, tls, identity
    )
    own = setting("ANNOUNCE") or (address_towards(host) or "127.0.0.1", server.address[1])
    return server, [Endpoint(*one) for one in ranks.gather(lambda: [*own, slot])]


def _begin(
    roster: Sequence[Json],
    number: int,
    ranks: NodeRanks,
    server: Server,
    application: Json,
    addresses: Sequence[Address],
) -> Arrival:
    """Connect the ranks of a new job, in which this node has this number."""
    nodes = _numbered([len(one["places"]) for one in roster])
    links = _mesh(roster, nodes, nodes[number][ranks.rank], server)
    names = {r: f"node {i} ({roster[i]['name']})" for i, node in enumerate(nodes) for r in node}
    has_met = bool(setting("MEET"))
    seconds = float("inf") if has_met else startup_timeout()
    require_connected(links, names, names if has_met else (), seconds)
    if has_met and not ranks.rank and not current_run():  # ``run`` has named the machines.
        messages.show(describe_roster(roster, number))
    if has_met:
        identities = [one[IDENTITY] for one in roster]
        application = application | {IDENTITY: with_partners(application[IDENTITY], identities)}
        if not ranks.rank:
            report_mixed_jobs(identities)
    return Arrival(links, nodes, has_met or bool(setting("NODE_RANKS")), application, addresses)


def describe_roster(roster: Sequence[Json], number: int) -> str:
    """Say which machines have met, and which of them this one is."""
    if len(roster) == 1:
        return f"this machine starts alone, since {PREFIX}MACHINES is 1."
    machines = [
        f"node {i} ({one['name']}{', this machine' * (i == number)}) has "
        f"{counted(len(one['places']), 'rank')}"
        for i, one in enumerate(roster)
    ]
    return f"all {len(roster)} machines have met: {', '.join(machines[:-1])}, and {machines[-1]}."


def _mesh(roster: Sequence[Json], nodes: Nodes, rank: int, server: Server) -> Mesh:
    """Start to connect with the ranks of these nodes; a rank's instance follows from its node's."""
    places, instances = dict[int, Any](), dict[int, int]()
    for application, node in zip(roster, nodes, strict=True):
        places.update(zip(node, application["places"], strict=True))
        if "id" in application:
            instances.update(zip(node, itertools.count(application["id"]), strict=False))
    return Mesh(rank, places, server.job, server, call_timeout(), instances)


def _numbered(sizes: Sequence[int]) -> Nodes:
    firsts = itertools.accumulate(sizes, initial=0)
    return tuple(tuple(range(a, b)) for a, b in itertools.pairwise(firsts))

"""A job that continues when a node is lost, with ``on_node_loss="continue"``.

Each node is a job of its own, since MPI and torchrun end a whole job when one process ends.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from gossip_hvd import __version__, messages
from gossip_hvd.advice import either
from gossip_hvd.anywhere.elastic.followers import FollowingMembership
from gossip_hvd.anywhere.elastic.new_nodes import Connector
from gossip_hvd.anywhere.elastic.operations import LastingOperations, counterparts_at
from gossip_hvd.anywhere.elastic.service import Membership
from gossip_hvd.anywhere.elastic.view import View
from gossip_hvd.anywhere.rendezvous.arrival import arrive, machines_of
from gossip_hvd.anywhere.rendezvous.met import emulate_link
from gossip_hvd.anywhere.rendezvous.run_folder import LEFT, mark_run
from gossip_hvd.anywhere.sockets.channel import Endpoint
from gossip_hvd.anywhere.sockets.links import SocketPost, SocketWire
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.collectives.named import Handle
from gossip_hvd.collectives.request import Response
from gossip_hvd.errors import ConfigError, NodeLostError, OperationError
from gossip_hvd.failures.memberships import Change, write_change
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.failures.waits import current_waits
from gossip_hvd.settings import is_under_run, setting, shared_settings
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport import FAR, poll_pause
from gossip_hvd.transport.world import SHUTDOWN, Part, World

if TYPE_CHECKING:
    from mpi4py import MPI


MEMBERSHIP, OPERATIONS, STATES, BEFORE_JOINING, ROUNDS = range(5)
"""Channels of the sockets; the first is ``streams.HEARTBEATS``.

The rounds of view v have the channel ``ROUNDS + v``. A node that has not joined yet is alone in a
view with the number -1, so its channel is ``BEFORE_JOINING``.
"""

SHUFFLES = 1 << 40
"""The epochs of sample shuffles have the channels after this one."""

BUSY_PAUSE, IDLE_PAUSE = 1e-3, 2e-2
"""The least seconds between two polls of the thread, while messages are awaited and otherwise."""

LONGEST_PAUSE = 0.125
"""Seconds between two polls while nothing arrives: half of the time between two heartbeats. Each
poll takes the GIL and the processor's cache from the program."""


class LastingJob:
    """One rank's connections, membership and world-wide operations, and the thread that polls them.

    Args:
        connector: accepts connections from new nodes.

    Attributes:
        connector: as given.
        links: the connections to all other ranks.
        membership: knows which nodes take part.
        post: sends the messages of ``operations``.
        states: sends the program's state to nodes that join.
        operations: the world-wide operations.
        common_view: one that all ranks have seen at the same point of the program: that in which
            the latest model has begun, or the nodes were fixed.
        facts: versions and settings by name; those of a node that joins must be equal.
        sync_calls: how often the program has called ``state.sync()``.
        shuffles: how many wires for sample shuffles there were; a new node takes over the number.
    """

    def __init__(self, connector: Connector) -> None:
        self.facts: dict[str, str] = {}
        self.sync_calls = self.shuffles = 0
        self.connector = connector
        self.links, self.membership = connector.links, connector.membership
        self.post, self.states = SocketPost(self.links, OPERATIONS), SocketPost(self.links, STATES)
        self.operations = LastingOperations(self.post, self.membership, connector.has_sites)
        self.operations.machines = self.machines
        self.common_view = self.membership.view
        self._followers: list[tuple[weakref.ref[Membership], SocketWire]] = []
        self._closed = threading.Event()
        self._thread = start_thread("membership", self._run)

    def machines(self, view: View) -> list[tuple[int, ...]]:
        """The ranks of each machine; two nodes on one host count as two machines."""
        return [ranks for node in view.nodes for ranks in machines_of(node, self.links)]

    def cluster(self, view: View, *, renumbered: bool = False) -> Cluster:
        """The nodes of a view with their machines; as users count ranks, if ``renumbered``."""
        number = view.order.index if renumbered else int
        flat = Cluster(tuple(tuple(map(number, ranks)) for ranks in self.machines(view)))
        found = flat.in_sites(map(number, node) for node in view.nodes)
        if self.connector.has_sites and not found.machines:  # Shards and weights stay as they are.
            return Cluster(found.nodes, tuple((node,) for node in found.nodes))
        return found

    def new_shuffle_wire(self) -> SocketWire:
        """Make the wire for one epoch of a sample shuffle; all ranks have the same ``shuffles``."""
        self.shuffles += 1
        return self.links.wire(SHUFFLES + self.shuffles)

    def follow(self, channel: int, index: int | None) -> Membership:
        """Make a membership that follows the job's; it is polled for as long as it exists."""
        first = self.common_view
        follower = FollowingMembership(self.links, channel, self.membership, first, index)
        self._followers.append((weakref.ref(follower), follower.wire))
        return follower

    def withdraw(self, reason: str) -> None:
        """Return once the other nodes have agreed to continue without this one."""
        self.membership.withdraw(reason)
        while not self.membership.failure:  # At the latest when this rank counts as isolated.
            time.sleep(IDLE_PAUSE)
        self.links.flush(MEMBERSHIP)

    def stop(self) -> None:
        """Stop the thread once the others have all they need; call it at the end of the program."""
        mark_run(LEFT)
        self.links.flush(OPERATIONS)
        self.connector.close()
        self._closed.set()
        self._thread.join()

    @property
    def _is_voting(self) -> bool:
        followers = (reference() for reference, _ in self._followers)
        return self.membership.busy or any(one and one.busy for one in followers)

    def _sleep_until_due(self) -> bool:
        """Sleep until there may be something to do; returns False once the job has stopped."""
        is_busy = self.operations.pending or self._is_voting or self.links.busy
        pause = max(BUSY_PAUSE, poll_pause(self.links.round_trip)) if is_busy else IDLE_PAUSE
        earliest = time.monotonic() + pause
        if not self._is_voting:  # A vote also depends on timers and on the program's progress.
            self.links.wait_for_traffic(LONGEST_PAUSE)
        return not self._closed.wait(earliest - time.monotonic())

    def _run(self) -> None:
        previous = self.membership.view
        while self._sleep_until_due():
            self.membership.report_moved(self.links.moved(OPERATIONS) + self.links.moved(STATES))
            self.connector.poll()
            self.membership.poll()
            self._poll_followers()
            self.operations.poll()
            self._end_waits()
            view = self.membership.view
            reports = self.links.rank == min(view.ranks, default=-1) and not self.membership.failure
            if view is not previous and reports:
                _report(previous, view, self.connector.addresses)
            previous = view

    def _poll_followers(self) -> None:
        for entry in [*self._followers]:
            if (follower := entry[0]()) is not None:
                follower.poll()
            else:  # The program has dropped its model.
                self._followers.remove(entry)
                entry[1].close()

    def _end_waits(self) -> None:
        """A rank that cannot go on must not wait, for example in Horovod for a lost host."""
        membership = self.membership
        if membership.failure and not membership.joining:
            for wait in current_waits():
                wait.over = wait.over or NodeLostError(membership.failure)


def _report(previous: View, view: View, addresses: Mapping[int, Endpoint]) -> None:
    """Print which ranks are lost or have joined, and record it; called on the lowest rank."""
    lost, joined = sorted(previous.ranks - view.ranks), sorted(view.ranks - previous.ranks)
    nodes, start = len(view.nodes), view.start.rounds
    change = Change(view.number, start, nodes, tuple(lost), tuple(joined), time.time())
    sentences = [f"{change}."]
    if lost:
        where = " and ".join(dict.fromkeys(addresses[rank].host for rank in lost))
        sentences.append(
            "To bring the machine back, start the same command on it again"
            if setting("MEET")
            else "To bring the node back, start it by `launch --join`, unless `--restart` does so"
        )
        sentences[-1] += f"; its address was {where}."
    sentences.append(either(horovod="hvd.rank() now numbers the job's ranks from 0.", attach=""))
    if not is_under_run():  # There ``terminal/status.py`` tells every machine.
        messages.show(" ".join(sentences).rstrip())
    if folder := setting("RECORD_DIR"):
        write_change(Path(folder), min(view.ranks), change)


class LastingPart(Part):
    """Ranks whose collectives end alike on all survivors of a loss; by default all ranks."""

    _lasting: LastingJob
    _members = 0

    def allgather(self, data: bytes, what: str) -> list[bytes]:
        """See ``Part.allgather``."""
        values = np.frombuffer(data, np.uint8)
        (gathered,), response = _of_all_ranks(self._submit("allgather", what, values), what)
        stops = np.cumsum([rows[0] for rows in response.rows]).tolist()
        return [gathered[a:b].tobytes() for a, b in zip([0, *stops], stops, strict=False)]

    def broadcast(self, data: Bytes, root: int, what: str) -> None:
        """See ``Part.broadcast``."""
        _of_all_ranks(self._submit("broadcast", what, data, outputs=[data], root=root), what)

    def reduce(self, values: NDArray[Any], op: str, what: str) -> None:
        """See ``Part.reduce``."""
        flat, name = values.reshape(-1), {"PROD": "product"}.get(op, op.lower())
        _of_all_ranks(self._submit("allreduce", what, flat, outputs=[flat], op=name), what)

    def _submit(self, kind: str, what: str, values: NDArray[Any], **details: Any) -> Handle:
        name, submit = self._next(what), self._lasting.operations.submit
        return submit(kind, name, [values], [values.shape], members=self._members, **details)

    def _next(self, what: str) -> str:
        """The name of the next operation; a remark in parentheses may differ between ranks."""
        return self._lasting.operations.next_name(f"world.{what.partition(' (')[0]}", self._members)


class Counterparts(LastingPart):
    """The ranks with this one's position in their machines; see ``Collectives.counterparts``."""

    def __init__(self, lasting: LastingJob) -> None:
        me, machines = lasting.links.rank, lasting.machines(lasting.operations.program_view)
        self.rank, self.size = next(i for i, m in enumerate(machines) if me in m), len(machines)
        self._index, self._lasting = machines[self.rank].index(me), lasting
        self._members = counterparts_at(self._index)

    def broadcast(self, data: Bytes, root: int, what: str) -> None:
        """See ``Part.broadcast``; ``root`` counts the machines."""
        view = self._lasting.operations.program_view
        rank = self._lasting.machines(view)[root][self._index]
        super().broadcast(data, view.order.index(rank), what)


class LastingWorld(LastingPart, World):
    """All ranks that take part, with the interface of ``World``.

    Args:
        mpi: the MPI module.
        comm: the ranks of this node.
        lasting: this rank's part in the job.
    """

    def __init__(self, mpi: Any, comm: MPI.Intracomm, lasting: LastingJob) -> None:
        self._lasting = lasting
        ranks = range(comm.Get_size())
        self._node = Part(mpi, comm.Dup(), ranks, comm.Get_rank())
        self.comm, self.calls, self._mpi = self._node.comm, self._node.calls, mpi
        self._closing = False
        self.enter(lasting.membership.view)
        links = lasting.links
        if links.far is None:  # A node that joins has been told.
            links.far = bool(self.sum([links.round_trip >= FAR], "the round trip")[0])

    def enter(self, view: View) -> None:
        """Number the ranks and nodes of this view from 0."""
        me, ranks = self._lasting.links.rank, view.order
        self.rank, self.size = ranks.index(me), len(ranks)
        addresses, machines = self._lasting.connector.addresses, self._lasting.machines(view)
        # Two nodes may be on one host, so the name of a machine also has its first rank.
        hosts = {rank: f"{addresses[rank][0]} {some[0]}" for some in machines for rank in some}
        self.hosts = [hosts[rank] for rank in ranks]
        mine = next(some for some in machines if me in some)
        self.local_rank, self.local_size = mine.index(me), len(mine)
        cross = [some for some in machines if len(some) > self.local_rank]
        self.cross_rank, self.cross_size = cross.index(mine), len(cross)

    def sum(self, values: Sequence[float], what: str) -> NDArray[np.float64]:
        """See ``Part.sum``."""
        total = np.array(values, np.float64)
        self.reduce(total, "SUM", what)
        return total

    def barrier(self, what: str) -> None:
        """See ``Part.barrier``. After that of ``SHUTDOWN``, only this node's ranks take part."""
        if self._closing:
            self._node.barrier(what)
            return
        self._lasting.operations.submit("barrier", self._next(what)).wait()
        if what == SHUTDOWN:
            self._closing = True
            self._lasting.stop()

    def part(self, comm: MPI.Intracomm, ranks: Sequence[int]) -> Part:
        """See ``World.part``; its waits name ranks as the watchdog does, by their first numbers."""
        order = self._lasting.operations.program_view.order
        return Part(self._mpi, comm, [order[rank] for rank in ranks], self._lasting.links.rank)

    def wire(self, number: int | None = None) -> Any:
        """Raises an error: wires belong to a view, see ``anywhere/elastic/models.py``."""
        raise ConfigError("on_node_loss='continue' has no wires between all ranks.")

    def free(self) -> None:
        """Close the connections."""
        self._lasting.links.close()
        self._node.comm.Free()


def _of_all_ranks(handle: Handle, what: str) -> tuple[list[Any], Response]:
    """Wait for an operation; returns its results and the response to it.

    Raises:
        OperationError: if a rank has joined, since its values are missing.
    """
    results, response = handle.wait(), handle.response
    assert response is not None
    if response.joined:
        raise OperationError(
            f"{what}: rank {response.joined[0]} is out of data and has called join(). Make this "
            "call on all ranks before one of them joins."
        )
    return results, response


def start_lasting(mpi: Any, comm: MPI.Intracomm, arguments: dict[str, Any]) -> LastingJob:
    """Connect this rank with the ranks of all other nodes.

    Args:
        mpi: MPI's module, or the sockets that replace it.
        comm: the ranks of this node.
        arguments: those of ``init``.

    Raises:
        ConfigError: if the nodes are not MPI jobs of their own, or an argument is not supported.
        PeerLostError: if other ranks do not answer.
    """
    if arguments["node_size"] or arguments["comm"]:
        raise ConfigError(
            either(
                horovod="on_node_loss='continue' does not work with node_size or comm.",
                attach="on_node_loss='continue' does not work with node_size.",
            )
        )
    if not (setting("NODE_RANKS") or isinstance(arguments["sites"], str)):
        raise ConfigError(
            "with on_node_loss='continue' each site must be one MPI job, so the launcher must know "
            "the sites: give them by `launch --sites` or GOSSIP_HVD_SITES, not only to init."
        )
    arrival = arrive(mpi, comm, "continue")
    emulate_link(arrival)
    connector = Connector(arrival)
    if arrival.job:
        connector.wait_until_connected()
    return LastingJob(connector)


def shared_facts() -> dict[str, object]:
    """What must be equal on all ranks, by name; MPI may differ, since it stays inside a node."""
    return {"the version of gossip_hvd": __version__, **shared_settings("SITES")}

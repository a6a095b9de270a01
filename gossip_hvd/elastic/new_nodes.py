"""Connects new nodes with the ranks of a running job.

A new node asks any rank of the job which ranks take part. Then it asks the lowest of them for
numbers for its own ranks, higher than all so far. Then each rank of the new node connects to
every rank of the job. The node takes part only after it has joined (see ``elastic/joining.py``).
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import numpy as np

from gossip_hvd.elastic.ballot import MAX_RANKS
from gossip_hvd.elastic.service import Membership, Pace
from gossip_hvd.elastic.view import View
from gossip_hvd.errors import ConfigError, NoJobError, PeerLostError
from gossip_hvd.settings import setting
from gossip_hvd.transport.sockets.connect import WHO, Mesh, connect_all, listen
from gossip_hvd.transport.sockets.server import PAUSE, TIMEOUT, WELCOME, Address, ask

if TYPE_CHECKING:
    from mpi4py import MPI

NUMBER, ENTER = "who takes part, and which number may I have", "enter"
"""Requests besides ``WHO``: for the ranks of the job and new numbers; for a connection."""

MAX_WAIT = 60.0
"""Seconds after which a new node gives up if no rank of the job answers: the job has ended."""

AT_ONCE = 32
"""Ranks that a new rank calls at the same time; each call takes two round trips."""


class Connector:
    """Accepts connections from new nodes; on a new node, also connects this rank with the job.

    Args:
        links: of this rank.
        membership: of this rank.
        addresses: of the ranks that this one knows; addresses of new ranks are added.
        job: a number that only the ranks of this job know.
        has_sites: whether nodes may span hosts and differ in size.

    Attributes:
        links: as given.
        membership: as given.
        addresses: as given.
        has_sites: as given.
    """

    def __init__(
        self,
        links: Mesh,
        membership: Membership,
        addresses: dict[int, Address],
        job: int,
        has_sites: bool = False,
    ) -> None:
        self.links, self.membership, self.addresses = links, membership, addresses
        self._job, self.has_sites = job, has_sites
        self._ranks_per_node = 0 if has_sites else len(membership.view.nodes[0])
        self._highest = -1  # of the numbers that this rank has given to new ranks
        links.answer_others = self._answer

    def connect(self) -> bool:
        """On a new node: connect this rank with all ranks of the job.

        Returns:
            Whether this rank is connected with all of them.

        Raises:
            PeerLostError: if a rank refuses the connection.
        """
        me, others = self.links.rank, self.membership.others
        missing = sorted(others.ranks - self.links.peers - {me})
        # Another new node may have joined since this one has received the addresses.
        if missing and not self.addresses.keys() >= {*missing}:
            for rank in sorted(others.ranks & self.links.peers):
                found = ask(self.addresses[rank], self._job, {"what": WHO}, self.links.timeout)
                if found is not None and "places" in found[0]:
                    self.addresses.update(_addresses_in(found[0]))
                if self.addresses.keys() >= {*missing}:
                    break
        if not missing:
            return True
        with ThreadPoolExecutor(AT_ONCE, "gossip-connect") as pool:
            entered = list(pool.map(self._enter, missing))
        return all(entered)

    def _enter(self, rank: int) -> bool:
        """Connect with a rank of the job; returns whether it has answered."""
        me, node, links = self.links.rank, self.membership.view.nodes[0], self.links
        request = {"what": ENTER, "rank": me, "from": links.instance, "to": rank}
        request |= {"node": node, "place": self.addresses[me]}
        address = self.addresses.get(rank)
        if address is None or (found := ask(address, self._job, request, links.timeout)) is None:
            return False  # If this rank is lost, the next view will not contain it.
        answer, connection = found
        if not answer.get(WELCOME):
            raise PeerLostError(
                f"rank {me} cannot join: rank {rank} has refused the connection, because it "
                f"already knows another rank {me}, or its program is about to end. Start this "
                "node again."
            )
        links.introduce(rank, address, answer["from"], calls=True)
        links.add(rank, connection)
        self.membership.add_rank(rank)
        return True

    def _answer(self, request: Mapping[str, Any]) -> dict[str, Any]:
        """The answer to a request of a new node; empty if this rank cannot help now."""
        membership, me = self.membership, self.links.rank
        if request["what"] == ENTER:
            return {WELCOME: self._admit(request), "from": self.links.instance}
        view = membership.others
        if membership.joining or membership.failure or membership.leaving or self.links.far is None:
            return {}
        answer: dict[str, Any] = {
            "rank": me,
            "view": view.number,
            "nodes": view.nodes,
            "places": [[rank, *self.addresses[rank]] for rank in sorted(view.ranks)],
            "room": membership.room,
            "far": self.links.far,
            "ranks": self._ranks_per_node,
        }
        if (
            request["what"] == NUMBER
            and me == min(view.ranks)
            and len(view.nodes) < membership.room
        ):
            answer["first"] = max(self._highest, *self.links.peers, *view.ranks) + 1
            if self._ranks_per_node:  # Only some ranks of an earlier node may have connected.
                answer["first"] += -answer["first"] % self._ranks_per_node
            self._highest = answer["first"] + (self._ranks_per_node or request["size"]) - 1
        return answer

    def _admit(self, request: Mapping[str, Any]) -> bool:
        """Add the caller as a new rank, if it is one; returns whether it may connect."""
        links, membership = self.links, self.membership
        rank, node, (host, port) = request["rank"], tuple(request["node"]), request["place"]
        if links.knows(rank, request["from"]):
            return True  # The answer to its first call was lost.
        valid = rank in node and all(type(one) is int and 0 <= one < MAX_RANKS for one in node)
        known = links.peers | membership.others.ranks | {links.rank}
        if not valid or rank in known or membership.leaving:
            return False
        self.addresses[rank] = host, port
        links.introduce(rank, (host, port), request["from"], calls=False)
        membership.add_rank(rank, node)
        return True


def pace() -> Pace:
    """The times of the agreement, with the patience that the user has set."""
    return Pace(patience=setting("LOSS_PATIENCE"))


def timeout() -> float:
    """Seconds that a step of making a connection may take: on slower links users set more."""
    return float(max(TIMEOUT, setting("LOSS_PATIENCE")))


def connect_new_node(
    comm: MPI.Intracomm,
    addresses: Sequence[Address],
    running: Sequence[Address],
    job: int,
    patience: float,
    channel: int,
) -> Connector:
    """Connect a new node with a running job; all ranks of the new node must call.

    Args:
        comm: the ranks of the new node.
        addresses: of each of these ranks.
        running: addresses of some ranks of the job.
        job: the number of the job.
        patience: seconds after which all ranks of the new node must be connected.
        channel: for the messages of the membership.

    Raises:
        ConfigError: if the nodes of the job have another number of ranks.
        NoJobError: if no rank of the job answers, or the job has its maximum number of nodes.
    """
    me, size = comm.Get_rank(), comm.Get_size()
    answer = _ask_job(running, job, size, min(MAX_WAIT, patience)) if me == 0 else {}
    answer = _broadcast(comm, answer)
    if "error" in answer:
        raise NoJobError(answer["error"])
    if answer["ranks"] not in (0, size):
        raise ConfigError(
            f"the nodes of the job have {answer['ranks']} ranks each, and this one has {size}: "
            f"start it with --ranks {answer['ranks']}."
        )
    first = answer["first"]
    listener = listen(first + me, addresses[me])
    links = connect_all(me, addresses, job, patience, listener, first, timeout=timeout())
    links.far = bool(answer["far"])
    own = tuple(range(first, first + size))
    view = View(answer["view"], tuple(map(tuple, answer["nodes"])))
    known = _addresses_in(answer) | dict(zip(own, addresses, strict=True))
    # The membership begins with the ranks of this node. ``connect`` adds all others.
    membership = Membership(links.wire(channel), view, pace=pace(), room=answer["room"], own=own)
    connector = Connector(links, membership, known, job, has_sites=not answer["ranks"])
    connector.connect()
    return connector


def _ask_job(running: Sequence[Address], job: int, size: int, patience: float) -> dict[str, Any]:
    """Ask the lowest rank of the job for the numbers of so many ranks.

    Returns:
        Its answer; or an ``error``, if there was no such answer in time.
    """
    deadline = time.monotonic() + patience
    addresses, full = list(running), False
    while time.monotonic() < deadline:
        for address in addresses:
            found = ask(address, job, {"what": NUMBER, "size": size}, timeout())
            if found is None or not 0 < found[0].get("room", 0) <= MAX_RANKS:
                continue
            answer = found[0]
            if "first" in answer:
                return answer
            # Only the lowest rank gives numbers. If this is the lowest rank, the job is full.
            lowest = _addresses_in(answer)[min(map(min, answer["nodes"]))]
            full = address == lowest
            addresses = [lowest, *running]
            break
        if full:
            return {"error": "the job already has its maximum number of nodes."}
        time.sleep(PAUSE)
    names = ", ".join(f"{host}:{port}" for host, port in running)
    return {"error": f"no rank of a running job answers at {names}. Is the job still running?"}


def _addresses_in(answer: Mapping[str, Any]) -> dict[int, Address]:
    """The address of each rank of the job, from an answer."""
    return {rank: (host, port) for rank, host, port in answer["places"]}


def _broadcast(comm: MPI.Intracomm, value: dict[str, Any]) -> dict[str, Any]:
    """The value of the first rank, on all ranks of the node."""
    data = np.frombuffer(json.dumps(value).encode(), np.uint8).copy()
    length = np.array([data.size])
    comm.Bcast(length, 0)
    buffer = data if comm.Get_rank() == 0 else np.empty(int(length[0]), np.uint8)
    comm.Bcast(buffer, 0)
    received: dict[str, Any] = json.loads(buffer.tobytes())
    return received

"""Connects new nodes with the ranks of a running job.

A new node's application reaches some rank of the job (see ``rendezvous/meeting.py``), which passes
it to the lowest rank. That one gives the node rank numbers, higher than all so far, and tells all
ranks. Then whichever of an old and a new rank can reach the other calls. The node takes part only
after it has joined (see ``anywhere/elastic/joining.py``).

Every rank also has a *data shard*: the number of its part of the training data. Unlike the numbers
that ``hvd.rank()`` gives, it stays when nodes are lost, and new ranks take over the vacant ones.
"""

from __future__ import annotations

import itertools
import json
import threading
import time
from collections.abc import Iterable, Mapping
from typing import Any

from gossip_hvd.anywhere.elastic.returning import StartupResults
from gossip_hvd.anywhere.elastic.service import Membership, Pace
from gossip_hvd.anywhere.elastic.view import View
from gossip_hvd.anywhere.rendezvous.arrival import Arrival
from gossip_hvd.anywhere.rendezvous.connectivity import GRACE, cannot_connect
from gossip_hvd.anywhere.rendezvous.identity import (
    IDENTITY,
    Admission,
    Identity,
    report_mixed_jobs,
    while_running,
)
from gossip_hvd.anywhere.rendezvous.meeting import (
    APPLY,
    INVITE,
    ONLY_CHECKS,
    Json,
    difference,
    reply_to_check,
    report_refusal,
    seen_from,
)
from gossip_hvd.anywhere.sockets.channel import Address, ask
from gossip_hvd.anywhere.sockets.links import SocketPost
from gossip_hvd.anywhere.sockets.streams import CONTROL, HEARTBEATS
from gossip_hvd.errors import NoJobError, PeerLostError
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.settings import setting

CHANNEL = (1 << 40) - 2
"""The channel on which ranks tell each other about new nodes."""

INVITE_INTERVAL, REPEAT_INTERVAL = 2.0, 0.5
"""Seconds between two calls to a meeting address, and between two requests of a new rank."""


class Connector:
    """Admits new nodes; on a new node, also connects this rank with the job.

    Args:
        arrival: this rank's connections, and what it knows of the job.

    Attributes:
        links: of this rank.
        membership: of this rank.
        addresses: the endpoints of the ranks that this one knows.
        has_sites: whether nodes may span hosts and differ in size.
        shards: by rank, its data shard.
        shard_count: the number of ranks with which the job has started.
        gathered: by name, the last results of ``Collectives.gather_for_job``, which new nodes get.
        inherited: on a new node, the names of those that its program has not asked for yet.
        startup: the objects that the program has exchanged before its training.
        can_grow: whether the program can use more ranks than it has started with.
        has_loop: whether the program has a loop or an elastic state at whose commits nodes join.
        joins_at_checkpoints: on a new node, whether the running job trains without one.
    """

    def __init__(self, arrival: Arrival) -> None:
        links = self.links = arrival.links
        self.addresses, self.has_sites = links.endpoints, arrival.has_sites
        self._application, self._meeting_addresses = arrival.application, arrival.meeting_addresses
        self._ranks_per_node = 0 if self.has_sites else len(arrival.nodes[0])
        self._lock, self._post = threading.RLock(), SocketPost(links, CHANNEL)
        self._closed = threading.Event()
        self._admitted: dict[int, tuple[Json, float]] = {}  # by id, an application and the time
        self._reported: set[str] = set()
        self._admission = Admission()
        self._missing_since: dict[int, float] = {}
        self._asked_at = time.monotonic()
        links.exchange_beats()
        wire, pace = links.wire(HEARTBEATS), Pace(patience=setting("LOSS_PATIENCE"))
        if (job := arrival.job) is None:
            self.membership = Membership(wire, View(0, arrival.nodes), pace=pace)
            self.shards = {rank: rank for rank in self.addresses}
            self.shard_count = len(self.shards)
        else:
            view, own = View(job["view"], tuple(map(tuple, job["nodes"]))), arrival.nodes[0]
            self.membership = Membership(wire, view, pace=pace, room=job["room"], own=own)
            self.shards = dict(zip(own, self._application["shards"], strict=True))
            self.shard_count, links.far = job["shards"], job["far"]
            self._learn(job)
            self._first_shards = [self.shards[node[0]] for node in view.nodes]
        self.gathered: dict[str, list[Any]] = dict(job["gathered"]) if job else {}
        self.inherited = set(self.gathered)
        self.can_grow = True
        self.has_loop, self.joins_at_checkpoints = False, bool(job and job["at checkpoints"])
        self.startup = StartupResults(
            job["startup"] if job else {},
            lambda: self.membership.joining,
            lambda: self.has_loop or self.membership.position().rounds > 0,
        )
        self._answer_of_meeting, links.answer_others = links.answer_others, self._answer
        start_thread("invite", self._invite)

    def close(self) -> None:
        """Stop calling the meeting addresses."""
        self._closed.set()

    def poll(self) -> None:
        """Handle what other ranks say about new nodes; never blocks."""
        with self._lock:
            for sender, data in iter(self._post.receive, None):
                message = json.loads(data)
                if "job" in message:
                    self._learn(message["job"])
                elif "refused" in message:
                    report_refusal(message["refused"], self._reported)
                elif "admitted" in message:
                    self._admit(message["admitted"])
                elif self._serves and "repeated" in message:
                    self._tell_members(message["repeated"])
                    self._send([sender], job=self._description())
                elif self._serves:
                    self._reply_to(message["application"])

    # A new node ------------------------------------------------------------------------------

    def numbers_on_return(self) -> dict[str, int]:
        """On a new node: return its rank and node by its data shards, and the size of the job."""
        own, others = self._application["shards"], self._first_shards
        size = max(self.shard_count, 1 + max(own))
        numbers = {"rank": self.shards[self.links.rank], "size": size}
        if self.has_sites:
            return numbers | {"node": sum(s < own[0] for s in others), "nodes": len(others) + 1}
        node, nodes = own[0] // len(own), size // len(own)
        return numbers | {"node": node, "nodes": nodes, "cross_rank": node, "cross_size": nodes}

    def connect(self) -> bool:
        """On a new node: return whether this rank is connected with all ranks of the job.

        Raises:
            PeerLostError: if it cannot connect with one of them.
        """
        links, now = self.links, time.monotonic()
        with self._lock:
            others, met = self.membership.others.ranks - {links.rank}, links.met
            for rank in met - {*self.membership.connected}:
                self.membership.add_rank(rank)
            if others - met and now > self._asked_at + REPEAT_INTERVAL:
                # Another new node may have joined meanwhile, which does not know this one.
                self._asked_at = now
                self._send(sorted(others & met)[:2], repeated=self._application)
            for rank in sorted(links.peers & others - met):
                if now > self._missing_since.setdefault(rank, now) + GRACE + links.timeout:
                    names = {links.rank: self._application["name"], rank: f"the job's rank {rank}"}
                    raise PeerLostError(cannot_connect(links, rank, names))
            return others <= met

    def wait_until_connected(self) -> None:
        """On a new node: connect with all ranks of the job.

        Raises:
            NoJobError: if the job has ended.
            PeerLostError: if one of its ranks cannot be reached.
        """
        while not self.connect():
            self.poll()
            self.membership.poll()
            if self.membership.failure:
                raise NoJobError(self.membership.failure)
            time.sleep(0.01)

    def report_failure(self, error: Exception) -> None:
        """On a new node: let the job's lowest rank print why this node cannot join."""
        lowest = sorted(self.membership.others.ranks & self.links.met)[:1]
        self._send(lowest, refused=f"{self._application['name']} says: {error}"[:2000])
        self.links.flush(CHANNEL, lowest)

    def _learn(self, job: Mapping[str, Any]) -> None:
        for rank, place, instance, shard in job["places"]:
            if rank not in self.addresses:
                self.shards[rank] = shard
                self.links.introduce(rank, place, instance, calls=True)

    # Ranks of the job ------------------------------------------------------------------------

    @property
    def _serves(self) -> bool:
        membership = self.membership
        is_apart = membership.joining or membership.failure or membership.leaving
        return not is_apart and self.links.far is not None

    def _identity(self) -> Identity:
        has_place = self.can_grow or len(self.membership.view.nodes) < setting("MACHINES")
        return while_running(self._application[IDENTITY], has_place=has_place)

    def _answer(self, request: Mapping[str, Any]) -> Json:
        """Answer a new node or the launcher; the answer is empty if this rank cannot help now."""
        if "roster" in (earlier := self._answer_of_meeting(request) or {}):
            return earlier
        if rejection := self._admission.reject(self._identity(), request):
            return rejection
        with self._lock:
            if not self._serves:
                return {}
            if request["what"] == APPLY:
                return self._reply_to(seen_from(request["application"], request["caller"]))
            return self._description()

    def _description(self) -> Json:
        view, links = self.membership.others, self.links
        return {
            "rank": links.rank,
            "view": view.number,
            "nodes": view.nodes,
            "places": [
                [rank, self.addresses[rank], links.instances.get(rank), self.shards[rank]]
                for rank in view.order
            ],
            "shards": self.shard_count,
            "gathered": self.gathered,
            "startup": self.startup.kept,
            "at checkpoints": not self.has_loop and self.membership.position().rounds > 0,
            "room": self.membership.room,
            "far": links.far,
            "ranks": self._ranks_per_node,
        }

    def _reply_to(self, application: Json) -> Json:
        """Return what a new node is told; empty until the lowest rank has given it numbers."""
        if application.get(ONLY_CHECKS):
            return reply_to_check(self._application, application)
        view, size = self.membership.view, len(application["places"])
        refusal = difference(self._application, application)
        if self._ranks_per_node not in (0, size):
            refusal = (
                f"the nodes of the job have {self._ranks_per_node} ranks each, and this one has "
                f"{size}. Start it with --ranks {self._ranks_per_node}."
            )
        if (what := self.membership.closed_by) and self._is_settled(view):
            refusal = f"no machine can join a job with {what}. Start all machines again."
        if refusal:
            report_refusal(refusal, self._reported)
            return {"refused": refusal}
        if application["id"] not in self._admitted and self._is_settled(view):
            if len(view.nodes) >= self.membership.room:
                refusal = (
                    f"the running job already has its maximum number of nodes, {len(view.nodes)}. "
                    "Try again when it has lost one, or start a new job on all machines."
                )
                return {"refused": refusal, "full": True}
            if self.links.rank == min(view.ranks):
                report_mixed_jobs([self._application[IDENTITY], application.get(IDENTITY, {})])
                adopted = application | {IDENTITY: self._application[IDENTITY]}
                self._tell_members(adopted | self._allocate(size))
            else:
                self._send([min(view.ranks)], application=application)
        if known := self._admitted.get(application["id"]):
            return {"job": self._description(), "application": known[0]}
        return {}

    def _is_settled(self, view: View) -> bool:
        """Whether no node seems lost. A node may be back before its loss has been agreed on."""
        others = view.ranks - {self.links.rank}
        return not self.membership.agreeing and all(map(self._is_connected, others))

    def _is_connected(self, rank: int) -> bool:
        return CONTROL in self.links.streams(rank)

    def _allocate(self, size: int) -> Json:
        """Choose the first rank number and the data shards of a new node."""
        first = max(self.addresses) + 1
        first += -first % (self._ranks_per_node or 1)
        recent = time.monotonic() - GRACE - self.links.timeout
        coming = {one["first"] for one, at in self._admitted.values() if at > recent}
        holders = set(self.membership.view.ranks)
        for node in [*self.membership.halt.new_nodes]:
            if node[0] in coming - self.links.met or self._is_connected(node[0]):
                holders.update(node)
        taken = {self.shards[rank] for rank in holders}
        vacant = (shard for shard in itertools.count() if shard not in taken)
        return {"first": first, "shards": [*itertools.islice(vacant, size)]}

    def _tell_members(self, application: Json) -> None:
        self._send(self.membership.view.ranks - {self.links.rank}, admitted=application)
        self._admit(application)

    def _admit(self, application: Json) -> None:
        """Add the ranks of a new node as peers, unless their numbers are taken."""
        first, places = application["first"], application["places"]
        node = tuple(range(first, first + len(places)))
        if self.addresses.keys().isdisjoint(node) and not self.membership.leaving:
            self._admitted[application["id"]] = application, time.monotonic()
            self.shards.update(zip(node, application["shards"], strict=True))
            for i, rank in enumerate(node):
                self.links.introduce(rank, places[i], application["id"] + i, calls=False)
                self.membership.add_rank(rank, node)

    def _send(self, ranks: Iterable[int], **message: object) -> None:
        for rank in ranks:
            self._post.send(rank, json.dumps(message).encode())

    def _invite(self) -> None:
        """On the lowest rank: call the meeting addresses at which no rank of the job answers."""
        served: dict[Address, View] = {}
        while not self._closed.wait(INVITE_INTERVAL):
            for address in self._meeting_addresses:
                view = self.membership.view
                is_lowest = self._serves and self.links.rank == min(view.ranks, default=-1)
                is_due = is_lowest and served.get(address) is not view
                if is_due and self._invite_at(address):
                    served[address] = view

    def _invite_at(self, address: Address) -> bool:
        """Reply to a node that waits at this address; returns whether the job itself is there."""
        request: Json = {"what": INVITE, "dialed": address, IDENTITY: self._identity()}
        server = self.links.server
        found = ask(address, server.job, request, self.links.timeout, server.tls)
        answer = found[0] if found else {}
        if application := answer.get("application"):
            with self._lock:
                request |= {"id": application["id"], "reply": self._reply_to(application)}
            ask(address, server.job, request, self.links.timeout, server.tls)
        return "places" in answer

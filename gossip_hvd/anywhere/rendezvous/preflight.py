"""Checks, before a program starts, that the machines reach each other and have equal versions.

The machines hold a ``Meeting`` at the job's own address, with applications that only ask for this
check. Then every pair makes one call, which stays open, and all close their ports for the
programs. If the others are further already, because their programs wait or train, one answer of
theirs ends the check.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from gossip_hvd.anywhere.rendezvous.arrival import call_timeout, has_moved, open_node
from gossip_hvd.anywhere.rendezvous.connectivity import GRACE, OPEN_A_PORT
from gossip_hvd.anywhere.rendezvous.meeting import (
    APPLY,
    INTERVAL,
    ONLY_CHECKS,
    Json,
    Meeting,
    difference,
    reply_to_check,
)
from gossip_hvd.anywhere.rendezvous.port import NodeRanks
from gossip_hvd.anywhere.sockets.channel import WELCOME, CallError, Channel, Endpoint, call
from gossip_hvd.anywhere.sockets.communicator import Network
from gossip_hvd.errors import ConfigError, PeerLostError
from gossip_hvd.settings import PREFIX, setting

REACH = "this machine reaches you"
"""The request by which two machines of the roster try their connection."""


class Peer(NamedTuple):
    """Another machine's host name, and the open connection to its ``run``."""

    name: str
    channel: Channel


class Checked(NamedTuple):
    """The result of the check as a sentence, the machines in it, and the job's random seed."""

    sentence: str
    peers: list[Peer]
    seed: int


def check_machines() -> Checked:
    """Wait for the other machines, and check them.

    Raises:
        ConfigError: if the machines differ in a version, a setting or the secret.
        NoJobError: if the others do not come in time.
        PeerLostError: if two machines cannot connect.
    """
    alone = Network.alone()
    server, application = open_node(NodeRanks(alone, alone.COMM_WORLD), [], 0)
    application[ONLY_CHECKS] = True
    try:
        check = _Check(
            server,
            application,
            setting("MEET"),
            setting("MACHINES"),
            call_timeout(),
            has_moved(server),
        )
        found = check.wait(setting("MEET_TIMEOUT"))
        if "checked" in found:
            sentence = f"this machine reaches {found['checked']}, and both have equal versions."
            return Checked(sentence, [], _seed_of([found, application]))
        check.require_pairs(found["roster"])
    finally:
        server.close()
        alone.close()
    names, seed = [one["name"] for one in found["roster"]], _seed_of(found["roster"])
    if len(names) == 1:
        return Checked(f"this machine is the only one, since {PREFIX}MACHINES is 1.", [], seed)
    listed = f"{', '.join(names[:-1])} and {names[-1]}"
    return Checked(f"{listed} reach each other and have equal versions.", check.peers(), seed)


def _seed_of(machines: Sequence[Json]) -> int:
    """Return the seed with which one of them has started its program, or else a random one."""
    seeds = (one["seed"] for one in machines if one.get("seed") is not None)
    return int(next(seeds, machines[-1]["id"] % 2**31))


class _Check(Meeting):
    """A meeting that also ends at an answer, or a call, of a machine whose program runs."""

    def __init__(self, *arguments: Any) -> None:
        self._reached: set[int] = set()  # by id
        self._called: dict[int, Peer] = {}
        self._callers: dict[int, Peer] = {}
        super().__init__(*arguments)
        self._server.accept = self._accept

    def peers(self) -> list[Peer]:
        """Return one connection to each machine; if both have called, that of the lower id."""
        for key in self._called.keys() & self._callers.keys():
            unused = self._callers if self._own["id"] < key else self._called
            unused.pop(key).channel.socket.close()
        return [*self._called.values(), *self._callers.values()]

    def _accept(self, request: Mapping[str, Any], channel: Channel) -> None:
        self._callers[request["id"]] = Peer(request["name"], channel)
        self._reached.add(request["id"])

    def _hear(self, answer: Mapping[str, Any], dialed: Any) -> str:
        if "checked" in answer:
            self._finish({"checked": answer["checked"], "seed": answer.get("seed")})
        if "roster" in answer:
            self._reached.add(answer["from"])
        return super()._hear(answer, dialed)

    def _answer(self, request: Mapping[str, Any]) -> Json:
        if request["what"] == REACH:
            return {"id": self._own["id"], WELCOME: request["to"] == self._own["id"]}
        if request["what"] == APPLY and not (theirs := request["application"]).get(ONLY_CHECKS):
            text = difference(self._own, theirs)
            self._finish(ConfigError(text) if text else reply_to_check(theirs, self._own))
            return {"status": "the machine there is starting its program"}
        return super()._answer(request)

    def require_pairs(self, roster: Sequence[Json]) -> None:
        """Wait until this machine has called, or was called by, each of the others.

        Raises:
            PeerLostError: names one with which neither has happened.
        """
        others = {one["id"]: one for one in roster if one["id"] != self._own["id"]}
        is_first, reasons = bool(self._waiting), dict[int, str]()
        deadline = time.monotonic() + GRACE + self._timeout
        for first in others.keys() & self._reached:  # It keeps its port until all have the roster.
            self._reach(others[first])
        while (missing := others.keys() - self._reached) and time.monotonic() < deadline:
            if not is_first:
                reasons = {key: self._reach(others[key]) for key in missing}
            time.sleep(INTERVAL / 10 if is_first else INTERVAL)
        if missing and not is_first:
            me, (key, *_) = self._own["name"], missing
            raise PeerLostError(
                f"{me} and {others[key]['name']} cannot connect. Calls to "
                f"{Endpoint(*others[key]['places'][0])} have failed ({reasons.get(key)}), and no "
                f"call has arrived here. One of the two must accept TCP connections from the "
                f"other. On one of them, {OPEN_A_PORT}; or put both in a VPN."
            )

    def _reach(self, other: Json) -> str:
        """Call another machine; returns why that has failed, if it has."""
        server = self._server
        request = {"what": REACH, "id": self._own["id"], "name": self._own["name"]}
        request["to"] = other["id"]
        place = Endpoint(*other["places"][0])
        try:
            answer, channel = call(place, server.job, request, self._timeout, server.tls)
        except CallError as error:
            return f"{error}"
        if answer.get("id") != other["id"]:
            return "another machine answers there"
        self._called[other["id"]] = Peer(other["name"], channel)
        self._reached.add(other["id"])
        return ""

"""Makes sure that all ranks of a new job are connected, before any of them begins.

A pair that never connects must not look like a lost node, or a part of the job would train alone.
A rank is known to run if it was at the meeting, if ``launch`` says so, or if another rank has met
it. If this one cannot reach such a rank soon, the job ends on all nodes with the same message.
"""

from __future__ import annotations

import json
import time
from collections.abc import Collection, Mapping
from typing import Any

from gossip_hvd import messages
from gossip_hvd.anywhere.sockets.connect import Mesh
from gossip_hvd.anywhere.sockets.links import SocketPost
from gossip_hvd.errors import PeerLostError
from gossip_hvd.settings import setting

CHANNEL = (1 << 40) - 3

STATUS = "which ranks are missing"
"""The launcher's request to a rank that starts; it names the ranks that run or have ended."""

GRACE = 15.0
"""Seconds, besides the timeout of a call, in which two running ranks must connect."""

INTERVAL, REPORT_INTERVAL = 0.5, 20.0
"""Seconds between two messages to the peers, and between two lines for the user."""

OPEN_A_PORT = (
    "open or forward the port of GOSSIP_HVD_LISTEN, and set GOSSIP_HVD_ANNOUNCE to the public "
    "host:port that leads there"
)


def require_connected(
    links: Mesh, names: Mapping[int, str], running: Collection[int], seconds: float
) -> None:
    """Wait until all ranks are connected with each other, or have certainly ended.

    Args:
        links: of this rank; they are closed after an error.
        names: by rank, that of its node.
        running: the ranks that are known to have started.
        seconds: how long the others may take to start.

    Raises:
        PeerLostError: on all ranks that are connected; it names a pair that is not.
    """
    check = _Check(links, names, running)
    if (missing := links.wait_for_peers(seconds, check.is_over)) and not check.failure:
        check.failure = (
            f"{cannot_connect(links, missing[0], names)} If {names[missing[0]]} only needs more "
            f"than {seconds:.0f} s to start, raise GOSSIP_HVD_STALL_TIMEOUT."
        )
    check.tell_peers()
    if check.failure:
        links.flush(CHANNEL, links.met)
        time.sleep(2 * INTERVAL)  # The launcher may ask why, and then restarts no node.
        links.close()
        raise PeerLostError(check.failure)
    links.answer_others = check.answer_others


def cannot_connect(links: Mesh, peer: int, names: Mapping[int, str]) -> str:
    """Return the error for a peer that this rank has never reached, with its remedy."""
    me, other = names[links.rank], names[peer]
    remedy = (
        OPEN_A_PORT
        if setting("MEET")
        else "open a port in the firewall and give it to launch by --port"
    )
    return (
        f"{me} and {other} cannot connect. Calls to {other} have failed at {links.attempts(peer)}, "
        f"and none of its calls has arrived at {links.endpoints[links.rank]}. One of the two must "
        f"accept TCP connections from the other. On one of them, {remedy}; or put both in a VPN."
    )


class _Check:
    """What one rank knows of the connections of all.

    Attributes:
        failure: the error of this or of another rank; empty if there is none.
        answer_others: what has answered requests before; it gets all but the launcher's.
    """

    def __init__(self, links: Mesh, names: Mapping[int, str], running: Collection[int]) -> None:
        self._links, self._names, self._post = links, names, SocketPost(links, CHANNEL)
        self._told_at = self._reported_at = time.monotonic()
        self._running_since = dict.fromkeys(running, self._told_at)
        self._heard_at: dict[int, float] = {}
        self._complete: set[int] = set()  # the ranks that miss nobody
        self._launcher_says: Mapping[str, Any] = {"running": [], "ended": []}
        self.failure = ""
        self.answer_others, links.answer_others = links.answer_others, self._answer

    def _answer(self, request: Mapping[str, Any]) -> dict[str, Any] | None:
        if request["what"] != STATUS:
            return self.answer_others(request)
        self._launcher_says = request
        return {"missing": self._links.missing, "failure": self.failure}

    def is_over(self) -> bool:
        """Exchange messages; returns whether all are connected, or a pair cannot be."""
        links, now, told = self._links, time.monotonic(), self._launcher_says
        # The launcher cannot know whether a rank has continued without this one before it ended.
        # So its word counts only for ranks that were never met.
        for peer in {*told["ended"]}.intersection(links.missing):
            links.confirm_end(peer)
        self._running_since = dict.fromkeys(told["running"], now) | self._running_since
        missing, ended = links.missing, links.ended(CHANNEL)
        for sender, data in iter(self._post.receive, None):
            met, is_complete, failure = json.loads(data)
            self._running_since = dict.fromkeys(met, now) | self._running_since
            self._heard_at[sender], self.failure = now, self.failure or failure
            self._complete.update([sender] * is_complete)
        for peer in missing:
            if now > self._running_since.get(peer, now) + GRACE + links.timeout:
                self.failure = self.failure or cannot_connect(links, peer, self._names)
        if now > self._told_at + INTERVAL or not (missing or links.rank in self._complete):
            self.tell_peers()
        if missing and now > self._reported_at + REPORT_INTERVAL and not self.failure:
            self._reported_at, peer = now, missing[0]
            if not links.endpoints[links.rank].slot:
                messages.show(
                    f"this machine is waiting for {self._names[peer]}, which it has called at "
                    f"{links.attempts(peer)}."
                )
        # A rank that was connected and has become silent is a lost one, which is not our matter.
        awaited = links.met - self._complete - ended
        is_quiet = all(now > self._heard_at.setdefault(r, now) + links.timeout for r in awaited)
        return bool(self.failure) or (not missing and is_quiet)

    def tell_peers(self) -> None:
        """Send this rank's knowledge to all that it has met."""
        met, is_complete = sorted(self._links.met), not self._links.missing
        self._complete.update([self._links.rank] * is_complete)
        self._told_at = time.monotonic()
        for peer in met:
            self._post.send(peer, json.dumps([met, is_complete, self.failure]).encode())

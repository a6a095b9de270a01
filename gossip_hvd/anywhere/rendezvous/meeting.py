"""Lets nodes that were started separately find each other, or a job that is already running.

The first rank of every node listens, and calls the meeting address again and again with its
*application*: its name, its settings and the endpoints of its ranks. No node needs to know that the
address is its own; one that reaches itself stops calling. Whichever receives the calls collects the
applications, and once there are enough, answers with the *roster* of the new job. Calls back off
exponentially, since tunnel services limit the connections per minute.

If a rank of a running job receives the call, it answers with a description of that job instead. A
running job also calls the meeting address itself, so a node that has restarted there finds the job
even if all others are behind NAT. ``anywhere/elastic/new_nodes.py`` is the job's side of both.

A node that finds another batch job at the address (see ``identity.py``) waits until that has ended.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

from gossip_hvd import messages
from gossip_hvd.anywhere.rendezvous.identity import (
    EXPIRY,
    IDENTITY,
    OTHER_JOB,
    SEPARATE_JOBS,
    Admission,
)
from gossip_hvd.anywhere.sockets.channel import (
    Address,
    CallError,
    Endpoint,
    WrongSecretError,
    call,
)
from gossip_hvd.anywhere.sockets.server import Server
from gossip_hvd.errors import ConfigError, GossipError, NoJobError
from gossip_hvd.failures.threads import start_thread

APPLY, INVITE = "may this node take part", "does a node wait here"
"""Requests of a node that waits, and of a running job."""

ONLY_CHECKS = "only checks"
"""An application with this key asks for no place in the job; see ``preflight.py``."""

INTERVAL, LONGEST_INTERVAL, BACKOFF = 0.3, 3.0, 1.3
"""Seconds between two calls of a waiting node, and their growth while the reply stays the same."""

FIRST_REPORT, REPORT_INTERVAL = 2.0, 60.0
"""Seconds after which a node says whom it waits for, and repeats it if nothing changes."""

LONG_WAIT = 30.0
"""Seconds after which a node also names the likely causes of its wait."""

OWN_ADDRESS, REACHED = "that is this machine", "the first machine answers"
OTHER_SECRET = "the machine there has another GOSSIP_HVD_SECRET"
IN_USE = "another job is using the address"
"""What a call to a meeting address has found, as the user reads it."""

Json = dict[str, Any]


class Meeting:
    """One node's wait for the others; it answers at the node's port.

    Args:
        server: of the node's first rank.
        application: has a random ``id``, the node's ``name``, an ``order`` among the nodes, its
            job's ``identity``, the ``facts`` that must be equal on all, the ``places`` of its
            ranks, and whether the user has ``announced`` these.
        addresses: a new job meets at the first one; a running job may answer at any.
        nodes: how many nodes a new job has; None if this one may only join.
        timeout: of a call.
        has_moved: whether the node listens on a free port, since it could not open the meeting's.

    Attributes:
        was_checked: whether ``run`` has reached the other machines before it started this program.
            Then a short wait is normal, and the network is no likely cause of a long one.
    """

    was_checked = False

    def __init__(
        self,
        server: Server,
        application: Json,
        addresses: Sequence[Address],
        nodes: int | None,
        timeout: float,
        has_moved: bool = False,
    ) -> None:
        self._server, self._own, self._addresses = server, application, addresses
        self._nodes, self._timeout, self._has_moved = nodes, timeout, has_moved
        self._lock, self._over = threading.RLock(), threading.Event()
        self._result: Json | GossipError = {}
        self._waiting: dict[int, tuple[Json, float]] = {}  # by id, with the time of the last call
        self._last_arrival, self._invited_at = 0.0, -EXPIRY
        self._present, self._replies = [application["name"]], dict[Address, str]()
        self._refused: set[str] = set()
        self._admission = Admission()
        server.answer = self._answer_own_job

    def wait(self, seconds: float) -> Json:
        """Return the ``roster`` of a new job, or the description of a running ``job``.

        Both come with this node's ``application``, which a running job has given rank numbers.

        Raises:
            ConfigError: if the others have another version or setting, or if the machines at all
                addresses have another secret.
            NoJobError: if the time is over, or the running job is full.
        """
        began = reported_at = time.monotonic()
        reported = ""
        if self._nodes == 1:
            self._finish({"roster": [self._own]})
        for address in self._addresses:
            start_thread("meeting", self._apply, address)
        while not self._over.wait(INTERVAL):
            now = time.monotonic()
            status = self._status(with_causes=now > began + min(LONG_WAIT, seconds))
            is_due = status != reported or now > reported_at + REPORT_INTERVAL
            if now > began + seconds:
                longer = " To wait longer, raise GOSSIP_HVD_MEET_TIMEOUT." * bool(self._nodes)
                text = f"this machine gave up after {seconds:.0f} s of {status}{longer}"
                self._finish(NoJobError(text))
            elif is_due and now > began + (LONG_WAIT if self.was_checked else FIRST_REPORT):
                messages.show(f"this machine is {status}")
                reported, reported_at = status, now
        if isinstance(self._result, GossipError):
            raise self._result
        return {"application": self._own, **self._result}

    def _finish(self, result: Json | GossipError) -> None:
        with self._lock:
            if not self._over.is_set():
                self._result = result
                self._over.set()

    def _status(self, with_causes: bool) -> str:
        """Say what this node is "waiting for", and what its calls have found."""
        with self._lock:
            present = self._names() if self._waiting else self._present
            replies = dict(self._replies)
        sentences = [
            f"{Endpoint(*a)} is its own address."
            if text == OWN_ADDRESS
            else f"The last call to {Endpoint(*a)} found: {text}."
            for a, text in replies.items()
        ]
        if self._nodes is None:
            sentences.append("If the job has ended, start it again on all machines.")
            return " ".join(["waiting for a running job to join.", *sentences])
        if replies.get(self._addresses[0], "").startswith(IN_USE):
            return " ".join(["waiting for another job to end.", *sentences, SEPARATE_JOBS])
        missing, port = max(1, self._nodes - len(present)), self._server.address[1]
        if self.was_checked and OTHER_SECRET not in replies.values():
            return (
                f"waiting for the program on {missing} more of {self._nodes} machines. It is still "
                "loading there, or has ended: look at that machine's terminal."
            )
        sentences.append(f"This machine listens on port {port}.")
        reply = replies.get(self._addresses[0])
        if self._has_moved and reply != REACHED:
            sentences.append(
                f"It could not open port {self._addresses[0][1]}, which only the first machine "
                "needs; an ssh tunnel may have it. If this is the first machine, stop the program "
                "that has the port, or meet at another port."
            )
        if with_causes:
            sentences.append(self._likely_causes(reply, has_callers=len(present) > 1))
        names = ", ".join(present)
        first = f"waiting for {missing} more of {self._nodes} machines (present: {names})."
        return " ".join([first, *sentences])

    def _likely_causes(self, reply: str | None, has_callers: bool) -> str:
        """Say what to check, given the latest reply of the first meeting address."""
        address = Endpoint(*self._addresses[0])
        if reply == OTHER_SECRET:
            return (
                f"If the machine at {address} belongs to this job, give all machines the same "
                "GOSSIP_HVD_SECRET. Otherwise put a free address first in GOSSIP_HVD_MEET."
            )
        if has_callers or reply in (OWN_ADDRESS, REACHED):
            return (
                "Check that the missing machines have started, that their GOSSIP_HVD_MEET leads to "
                "the first machine, that no firewall blocks its port, and that "
                f"GOSSIP_HVD_MACHINES={self._nodes} is the number that you start."
            )
        return (
            "The likely causes are: another machine has not started; the address is misspelled; "
            f"a firewall blocks TCP port {address.port}, or only HTTP is forwarded there; or port "
            f"{address.port} is forwarded to another port of the first machine, and "
            "GOSSIP_HVD_LISTEN is not set to that port there."
        )

    # Calls of this node ----------------------------------------------------------------------

    def _apply(self, address: Address) -> None:
        """Call one address until the meeting is over, or it turns out to be this node's own."""
        pause = INTERVAL
        while not self._over.is_set():
            reply = self._call(address)
            with self._lock:
                has_changed, self._replies[address] = reply != self._replies.get(address), reply
                # One address may have passed to another job, while ours answers at the next.
                if all(self._replies.get(one) == OTHER_SECRET for one in self._addresses):
                    where = " and at ".join(f"{Endpoint(*one)}" for one in self._addresses)
                    text = (
                        f"the machine at {where} has another GOSSIP_HVD_SECRET. Give all machines "
                        "the same secret. If another job runs there, meet at another port."
                    )
                    self._finish(ConfigError(text))
            if reply == OWN_ADDRESS:
                return
            pause = INTERVAL if has_changed else min(BACKOFF * pause, LONGEST_INTERVAL)
            self._over.wait(pause)

    def _call(self, address: Address) -> str:
        """Send this node's application to one address, and return the reply in words."""
        request = {"what": APPLY, "dialed": address, "starts": address == self._addresses[0]}
        request["application"], server = self._own, self._server
        request[IDENTITY] = self._own[IDENTITY]
        try:
            answer, _ = call(Endpoint(*address), server.job, request, self._timeout, server.tls)
        except WrongSecretError:
            return OTHER_SECRET
        except CallError as error:
            # Behind a forwarded port, a machine often cannot reach its own public address.
            may_be_own = self._nodes and not self._has_moved
            return f"{error}" + " (normal if that is this machine's address)" * bool(may_be_own)
        return self._hear(answer, address)

    def _hear(self, answer: Mapping[str, Any], dialed: Address | None) -> str:
        """Act on what the others say, and return it in words."""
        if OTHER_JOB in answer:
            return f"{IN_USE} ({answer[OTHER_JOB]})"
        if "refused" in answer:
            self._finish((NoJobError if answer.get("full") else ConfigError)(answer["refused"]))
        elif "roster" in answer and dialed:
            # Nodes may know the meeting address by different names.
            host, *_ = (one for one in answer["roster"] if one["id"] == answer["from"])
            host.update(reached_at(host, dialed))
            self._finish({"roster": answer["roster"]})
        elif "job" in answer:
            job = answer["job"]
            own = next(place for rank, place, *_ in job["places"] if rank == job["rank"])
            for row in job["places"] if dialed else ():
                row[1] = [*dialed, row[1][2]] if row[1][:2] == own[:2] else row[1]  # type: ignore[misc]
            self._finish({"job": job, "application": answer["application"]})
        self._present = answer.get("present", self._present)
        return f"{answer.get('status', 'a running job answers')}"

    # Calls of others -------------------------------------------------------------------------

    def _answer_own_job(self, request: Mapping[str, Any]) -> Json:
        return self._admission.reject(self._own[IDENTITY], request) or self._answer(request)

    def _answer(self, request: Mapping[str, Any]) -> Json:
        with self._lock:
            if request["what"] == APPLY:
                return self._register(request)
            if request["what"] != INVITE or self._over.is_set():
                return {}
            self._invited_at = time.monotonic()
            self._learn_address(request["dialed"])
            if request.get("id") == self._own["id"]:
                self._hear(request["reply"], None)
            return {"application": self._own}

    def _register(self, request: Mapping[str, Any]) -> Json:
        theirs, now = seen_from(request["application"], request["caller"]), time.monotonic()
        if theirs["id"] == self._own["id"]:
            return {"status": OWN_ADDRESS}
        if theirs.get(ONLY_CHECKS) and not self._own.get(ONLY_CHECKS):
            return reply_to_check(self._own, theirs)
        is_open = not self._over.is_set() and now > self._invited_at + EXPIRY
        if is_open and self._nodes and request["starts"]:
            if text := difference(self._own, theirs):
                report_refusal(text, self._refused)
                return {"refused": text}
            self._learn_address(request["dialed"])
            if theirs["id"] not in self._waiting:
                self._last_arrival = now
            self._waiting[theirs["id"]] = theirs, now
            self._start_if_complete(self._nodes)
            if not self._over.is_set():
                return {"present": self._names(), "status": REACHED}
        roster = self._result.get("roster", ()) if isinstance(self._result, dict) else ()
        if any(one["id"] == theirs["id"] for one in roster):
            return {"roster": roster, "from": self._own["id"]}
        return {"status": "the job there takes no further machine now"}

    def _start_if_complete(self, nodes: int) -> None:
        """Count only nodes that have called since the last one came: others may have given up."""
        alive = [one for one, at in self._waiting.values() if at >= self._last_arrival]
        if len(alive) + 1 >= nodes:
            others = sorted(alive[: nodes - 1], key=lambda one: (one["name"], one["places"]))
            self._finish({"roster": sorted([self._own, *others], key=lambda one: one["order"])})

    def _names(self) -> list[str]:
        recent = (one for one, at in self._waiting.values() if at > time.monotonic() - EXPIRY)
        return [one["name"] for one in (self._own, *recent)]

    def _learn_address(self, dialed: Address) -> None:
        if not self._own["announced"]:
            self._own = reached_at(self._own, dialed)


def reached_at(application: Json, address: Address) -> Json:
    """Return the application with the address at which its first machine has been reached."""
    first = application["places"][0][:2]
    places = [[*address, one[2]] if one[:2] == first else one for one in application["places"]]
    return application | {"places": places, "announced": True}


def seen_from(application: Json, host: str) -> Json:
    """Return the application with the host that its call came from, which NAT may have changed."""
    own, port = application["places"][0][:2]
    if application["announced"] or host == own:
        return application
    places = [
        [host, port, one[2], [own]] if one[0] == own else one for one in application["places"]
    ]
    return application | {"places": places}


def difference(ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> str:
    """Name the first fact in which two applications differ; empty if there is none.

    A fact that only one has is no difference: it is the version of a package that the other lacks.
    """
    for name, value in ours["facts"].items():
        if (other := theirs["facts"].get(name, value)) != value:
            return (
                f"the machines differ in {name}: {theirs['name']} has {other}, and {ours['name']} "
                f"has {value}. Make it the same on all machines."
            )
    return ""


def reply_to_check(ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> Json:
    """Return the answer to a machine that checks this one before it starts its program."""
    if text := difference(ours, theirs):
        return {"refused": text}
    return {"checked": ours["name"], "seed": ours.get("seed")}


def report_refusal(text: str, reported: set[str]) -> None:
    """Print why a node is refused, unless that is in ``reported`` already."""
    if text not in reported:
        reported.add(text)
        messages.show(f"another machine was refused, and this one goes on. The reason: {text}")

"""The nodes of one launch, from their start to its last line and its exit code."""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field

from gossip_hvd.anywhere.rendezvous.arrival import startup_timeout
from gossip_hvd.anywhere.rendezvous.launching.attendant import PATIENCE
from gossip_hvd.anywhere.rendezvous.launching.attended import Attended
from gossip_hvd.anywhere.rendezvous.launching.hosts import Host
from gossip_hvd.anywhere.rendezvous.launching.startup import Failure, Startup
from gossip_hvd.anywhere.sockets.channel import Address
from gossip_hvd.failures.exits import NO_JOB
from gossip_hvd.settings import PREFIX

INCOMPLETE = 3
"""Exit code of a job that has come to its end without some of its nodes."""

LOOK = 0.1
"""Seconds between two looks at the nodes."""

END = 10.0
"""Seconds that the others may take to end, once a node has found no job."""

SSH_FAILED = 255
"""The exit code of ssh if its connection has failed; the program may still run."""

SIGNALS = {128 + number: number.name for number in signal.Signals}
"""By exit code, the signal that has ended a program."""

SURE = 300.0
"""Seconds after which a node that was started again has found the others, or ended."""


class Launch:
    """Starts nodes, passes signals on, and starts lost nodes again while others train.

    Args:
        nodes: not yet started.
        job: the number of the job.
        joins: whether they join a job of other nodes.
    """

    def __init__(self, nodes: Sequence[Node], job: int, joins: bool) -> None:
        self._nodes, self._joins, self._startup = nodes, joins, Startup(job)
        self._codes: dict[int, int] = {}  # of nodes that have ended for good
        self._signals: list[int] = []
        self._passed_on = 0
        self._give_up_at = float("inf")

    def run(self) -> int:
        """Run all nodes to their end; returns the exit code."""
        with ExitStack() as stack:
            for number in (signal.SIGINT, signal.SIGTERM):
                before = signal.signal(number, lambda heard, _: self._signals.append(heard))
                stack.callback(signal.signal, number, before)
            for node in self._nodes:
                node.start()
            stack.callback(self._close)
            for node in self._nodes if not self._joins else ():
                self._startup.follow(node.number, node.host, node.addresses)
            while len(self._codes) < len(self._nodes) and not self._startup.failure:
                time.sleep(LOOK)
                self._pass_signals_on()
                for node in self._nodes:
                    self._look_at(node)
        line, code = self._startup.failure or self._outcome()
        if line:
            say(line)
        return code

    def _close(self) -> None:
        self._startup.close()
        for node in self._nodes:
            node.is_over = True
            node.program.end()
        for node in self._nodes:
            node.program.close()

    def _pass_signals_on(self) -> None:
        for number in self._signals[self._passed_on :]:
            kills = number == signal.SIGINT and self._passed_on > 0
            if kills:
                self._give_up_at = min(self._give_up_at, time.monotonic() + PATIENCE)
            elif number == signal.SIGINT:
                say("all nodes are interrupted; another Ctrl-C kills them.")
            for node in self._nodes:
                node.restarts = 0
                node.program.signal(signal.SIGKILL if kills else number)
            self._passed_on += 1

    def _look_at(self, node: Node) -> None:
        if node.code is None and time.monotonic() > self._give_up_at:
            say(f"{node} does not answer; its program may still run.")
            node.program.process.kill()
            node.program.process.wait()
        if not self._signals:
            node.look(self._nodes)
        if node.number in self._codes or (code := node.code) is None:
            return
        if node.lost_at is None:
            node.lost_at = time.monotonic()
            node.program.close()
            if code:
                say(f"{node} has ended: {node.ending}")
            if node.first and not self._signals:
                self._spare_others_the_wait(node, code)
        if not (code and node.restarts and self._can_join(code)) or 0 in self._codes.values():
            self._codes[node.number] = code
        elif (code != NO_JOB or time.monotonic() - node.lost_at > END) and node.can_start():
            node.restarts -= 1
            node.start()

    def _can_join(self, code: int) -> bool:
        """Whether there are nodes that a node which has ended with this code can join."""
        others = [node for node in self._nodes if node.code is None]
        if code == NO_JOB:
            # These others may have been started again too, and wait for a job in vain.
            return any(node.trains for node in others)
        return bool(others) or self._joins

    def _spare_others_the_wait(self, node: Node, code: int) -> None:
        """Ranks may still wait for this node: end them if it has failed, else let them begin."""
        line = f"{node} has failed before it met the others, so the job has not begun."
        # After so long it may have finished the job without the others, which must not repeat it.
        finished = not code and time.monotonic() - node.since > startup_timeout()
        failure = Failure(line, code) if node.has_failed else None
        self._startup.report_end(node.number, node.has_certainly_ended and not finished, failure)

    def _outcome(self) -> tuple[str, int]:
        """The last line, if something has gone wrong, and the exit code."""
        lost = [node for node in self._nodes if self._codes[node.number]]
        worst = max(self._codes.values())
        if self._signals:
            return f"the job was ended by {signal.Signals(self._signals[0]).name}.", worst
        if len(lost) == len(self._nodes):
            return "no node has come to the end of the program.", worst
        if lost:
            share, names = f"{len(lost)} of its {len(self._nodes)}", ", ".join(map(str, lost))
            return f"the job has ended without {share} nodes: {names}.", INCOMPLETE
        if missing := [f"{host}" for node in self._nodes for host in node.missing]:
            return f"the job has ended without the hosts {', '.join(missing)}.", INCOMPLETE
        return "", 0


def settings_of(job: int, node: int, **more: str) -> dict[str, str]:
    """The variables that tell a node its place in the job."""
    named = {"ON_NODE_LOSS": "continue", "JOB": f"{job}", "NODE": f"{node}", **more}
    return {PREFIX + name: value for name, value in named.items()}


def listed(places: Sequence[Address]) -> str:
    """Addresses as these variables have them."""
    return ",".join(
        f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in places
    )


def say(line: str) -> None:
    """Print a line of the launcher."""
    with suppress(OSError):  # Ctrl-C also ends the `tee` that has read our output.
        sys.stderr.write(f"gossip_hvd: {line}\n")


@dataclass
class Node:
    """One node, which may be started several times.

    Attributes:
        number: its place among the hosts.
        host: where it runs.
        command: the program, with its launcher.
        variables: for its next start.
        again: for every start but the first.
        restarts: how often it may be started again.
        addresses: of its ranks.
        program: the one that was started last.
        first: whether it was its first start.
        since: when that was.
        lost_at: when it was seen to have ended; None while it runs.
        is_over: whether the launch has ended.
    """

    number: int
    host: Host
    command: Sequence[str]
    variables: Mapping[str, str]
    again: Mapping[str, str]
    restarts: int
    addresses: Sequence[Address]
    program: Attended = field(init=False)
    first: bool = False
    since: float = 0.0
    lost_at: float | None = None
    is_over: bool = False

    def __str__(self) -> str:
        return f"node {self.number} on {self.host}"

    def start(self) -> None:
        """Start the program on the node's host."""
        variables = {**self.host.variables, **self.variables}
        self.program = Attended(self.command, variables, self.host.ssh, reads=True)
        self.since, self.lost_at = time.monotonic(), None
        self.first, self.variables = self.variables is not self.again, self.again

    def look(self, nodes: Sequence[Node]) -> None:
        """Do what is due while it runs among these nodes; nothing for a single host."""

    def can_start(self) -> bool:
        """Whether it can be started again now; a single host is simply tried."""
        return True

    @property
    def missing(self) -> list[Host]:
        """Hosts without which it runs."""
        return []

    @property
    def code(self) -> int | None:
        """The exit code, as a shell gives it; None while the program runs."""
        code = self.program.process.poll()
        return code if code is None or code >= 0 else 128 - code

    @property
    def ending(self) -> str:
        """The exit code, and what it means."""
        if self.code == SSH_FAILED and not self.host.is_here:
            return f"{self.code} (if ssh has lost its connection, the program may still run)"
        return f"{self.code} ({SIGNALS[self.code]})" if self.code in SIGNALS else f"{self.code}"

    @property
    def has_failed(self) -> bool:
        """Whether it has ended with an error, and not by a signal."""
        return bool(self.code) and self.code not in SIGNALS

    @property
    def has_certainly_ended(self) -> bool:
        """Whether its attendant has seen the end of all its processes."""
        return self.program.process.poll() in range(SSH_FAILED)

    @property
    def trains(self) -> bool:
        """Whether it is taken to train: it has run from the start, or for long."""
        return self.first or time.monotonic() - self.since > SURE

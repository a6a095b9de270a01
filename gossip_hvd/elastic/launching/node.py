"""One node of a job, as the launcher sees it: started, ended, and perhaps started again."""

from __future__ import annotations

import signal
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from gossip_hvd.elastic.launching.attended import Attended
from gossip_hvd.elastic.launching.hosts import Host
from gossip_hvd.elastic.transport.connect import Address

SSH_FAILED = 255
"""The exit code of ssh if its connection has failed; the program may still run."""

SIGNALS = {128 + number: number.name for number in signal.Signals}
"""By exit code, the signal that has ended a program."""

SURE = 300.0
"""Seconds after which a node that was started again has found the others, or ended."""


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

    def __str__(self) -> str:
        return f"node {self.number} on {self.host}"

    def start(self) -> None:
        """Start the program on the node's host."""
        variables = {**self.host.variables, **self.variables}
        self.program = Attended(self.command, variables, self.host.ssh, reads=True)
        self.since, self.lost_at = time.monotonic(), None
        self.first, self.variables = self.variables is not self.again, self.again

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

"""Before a job begins: can every host run it, and at which address do the others find its node?"""

from __future__ import annotations

import ipaddress
import json
import os
import secrets
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from gossip_hvd.anywhere.rendezvous.launching.attendant import ANSWER
from gossip_hvd.anywhere.rendezvous.launching.attended import attendant_command, attendant_input
from gossip_hvd.anywhere.rendezvous.launching.hosts import HERE, Host
from gossip_hvd.anywhere.sockets.connect import Address
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.transport.interfaces import address_towards

PORTS = range(20000, 30000)
"""Ports that no system gives to other connections, from which ours are drawn."""

SECONDS = 120.0
"""After how long a host that does not answer is given up."""

AT_ONCE = 64
"""Hosts that are asked at the same time."""


@dataclass(frozen=True)
class HostReport:
    """What a host says of itself.

    Attributes:
        problem: why it cannot run the job; empty if it can.
        machine: its own name for itself.
        address: at which ssh has reached it.
        unknown: names of hosts for which it finds no address.
    """

    problem: str
    machine: str = ""
    address: str = ""
    unknown: Sequence[str] = ()


def survey(hosts: Sequence[Host], programs: Sequence[str]) -> dict[Host, HostReport]:
    """Ask all hosts whether they have our working folder and these programs.

    Raises:
        ConfigError: names each host that cannot run the job, and why.
    """
    task = {"programs": programs, "names": list(dict.fromkeys(host.name for host in hosts))}
    answers = reports(hosts, task, SECONDS)
    if problems := [f"  {host}: {one.problem}" for host, one in answers.items() if one.problem]:
        raise ConfigError("\n".join(["launch: nothing was started.", *problems]))
    return answers


def reports(
    hosts: Sequence[Host], task: Mapping[str, object], seconds: float
) -> dict[Host, HostReport]:
    """What each host answers within some seconds; the task is that of ``attendant.survey``."""
    asked, answers = list(dict.fromkeys(hosts)), {}
    for start in range(0, len(asked), AT_ONCE):
        with ExitStack() as stack:
            calls = {host: _ask(host, task, stack) for host in asked[start : start + AT_ONCE]}
            until = time.monotonic() + seconds
            answers.update({host: _answer(call, until, seconds) for host, call in calls.items()})
    return answers


def _ask(host: Host, asked: Mapping[str, object], stack: ExitStack) -> subprocess.Popen[bytes]:
    # A pipe and no file: the launcher also asks after a failure, when its disk may be full.
    reading, writing = os.pipe()
    start_thread("survey", _write_all, writing, attendant_input(host.variables, **asked))
    with open(reading, "rb") as task:
        call = subprocess.Popen(
            attendant_command(host.ssh), stdin=task, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
    stack.enter_context(call)
    stack.callback(call.kill)
    return call


def _write_all(pipe: int, data: bytes) -> None:
    with suppress(BrokenPipeError), open(pipe, "wb") as stream:
        stream.write(data)


def _answer(call: subprocess.Popen[bytes], until: float, seconds: float) -> HostReport:
    try:
        texts = call.communicate(timeout=max(0.1, until - time.monotonic()))
        out, err = (text.decode(errors="replace") for text in texts)
    except subprocess.TimeoutExpired:
        return HostReport(f"no answer in {seconds:.0f} s")
    if ANSWER in out:
        return HostReport(**json.loads(out.partition(ANSWER)[2].splitlines()[0]))
    return HostReport(" ".join((err or out).splitlines()[-3:]) or f"exit code {call.returncode}")


def addresses(
    hosts: Sequence[Host],
    answers: dict[Host, HostReport],
    port: int | None,
    running: Sequence[Address] = (),
) -> list[Address]:
    """Where each node listens, in words that all hosts understand.

    Args:
        hosts: one for each node.
        answers: of ``survey``.
        port: the first one on each machine; by default a random one.
        running: nodes of the job that these will join.

    Raises:
        ConfigError: if there are too few ports.
    """
    machines = [answers[host].machine for host in hosts]
    count = max(map(machines.count, machines))
    if (port or PORTS[-1]) + count > 1 << 16:
        raise ConfigError(f"launch: expected room for {count} ports between --port and 65535.")
    first = port or _free_ports(count)
    # A name may be known to ssh's configuration only, or to this machine only.
    unknown = {name for answer in answers.values() for name in answer.unknown}
    names = [(h.name in unknown and answers[h].address) or h.name for h in hosts]
    hidden = {h.name for h in hosts if h.name.lower() in HERE or (h.is_here and h.name in unknown)}
    if hidden:
        own = _own_address([n for n in (*names, *(n for n, _ in running)) if n not in hidden])
        names = [
            own if own and host.name in hidden else n for host, n in zip(hosts, names, strict=True)
        ]
    return [(name, first + machines[:i].count(machines[i])) for i, name in enumerate(names)]


def _own_address(others: Sequence[str]) -> str:
    """This machine's address on its route to other hosts; empty if none is another machine."""
    found = filter(None, map(address_towards, others))
    return next((one for one in found if not ipaddress.ip_address(one).is_loopback), "")


def _free_ports(count: int) -> int:
    """The first of so many ports in a row that are free on this machine."""
    while True:
        first = secrets.choice(PORTS)
        with suppress(OSError):
            for port in range(first, first + count):
                socket.create_server(("", port)).close()
            return first

"""Opens one TCP port on each machine of a node, which the machine's ranks share."""

from __future__ import annotations

import errno
import json
import os
import secrets
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

from gossip_hvd import errors, messages
from gossip_hvd.anywhere.rendezvous.identity import IDENTITY, OTHER_JOB, SEPARATE_JOBS, Identity
from gossip_hvd.anywhere.sockets.channel import Address, Endpoint, Tls, ask
from gossip_hvd.anywhere.sockets.connect import WHO, bind
from gossip_hvd.anywhere.sockets.server import PAUSE, Server, local_address
from gossip_hvd.errors import ConfigError, GossipError, NoJobError
from gossip_hvd.settings import setting
from gossip_hvd.transport.interfaces import address_towards
from gossip_hvd.transport.world import Part

RELEASE_TIMEOUT = 8.0
"""Seconds for which a port in use is tried: an ended rank's exit notifier may still hold it."""


class NodeRanks:
    """The ranks of one node, before they are connected with other nodes.

    Args:
        mpi: MPI's module, or the sockets that replace it.
        comm: the communicator of these ranks.

    Attributes:
        rank: this one's position in the node.
        size: the number of ranks.
    """

    def __init__(self, mpi: Any, comm: Any) -> None:
        self.rank, self.size = comm.Get_rank(), comm.Get_size()
        self._part = Part(mpi, comm, range(self.size), self.rank)

    def gather(self, compute: Callable[[], object]) -> list[Any]:
        """Call a function on every rank, however long it takes, and return all its results.

        Raises:
            GossipError: on every rank, if the function has raised it on one.
        """
        try:
            mine = [None, compute()]
        except GossipError as error:
            mine = [type(error).__name__, f"{error}"]
        barrier = self._part.comm.Ibarrier()
        while not barrier.Test():
            time.sleep(0.005)
        every = [json.loads(one) for one in self._part.allgather(json.dumps(mine).encode(), "init")]
        for kind, text in every:
            if kind:
                raise getattr(errors, kind)(text)
        return [value for _, value in every]


def open_port(
    ranks: NodeRanks,
    machine: object,
    address: Address,
    meeting_address: Address | None,
    job: int,
    tls: Tls | None,
    identity: Identity,
) -> tuple[Server, int]:
    """Start this rank's server; all ranks of the node must call.

    Args:
        ranks: of this node.
        machine: a value for JSON; ranks that give equal ones share a port.
        address: the interface and port to listen at; an empty host stands for all interfaces.
        meeting_address: given if the port is only the default, that of this address. Then any free
            port is taken if another node of this job has it, or if this machine does not need it.
        job: the number of the job.
        tls: of the job's secret, if it has one.
        identity: of this node. If another batch job has the meeting's port, this one waits for it.

    Returns:
        The server, and this rank's slot among those that share the port.

    Raises:
        ConfigError: on every rank, if a port cannot be opened.
        NoJobError: on every rank, if another job keeps it for longer than the meeting's timeout.
    """
    machines = ranks.gather(lambda: machine)
    sharing = [rank for rank, one in enumerate(machines) if one == machines[ranks.rank]]
    slot, opened = sharing.index(ranks.rank), list[socket.socket]()

    def ask_owner() -> dict[str, Any] | None:
        found = ask(("127.0.0.1", address[1]), job, {"what": WHO, IDENTITY: identity}, 1.0, tls)
        return found[0] if found else None

    def listen() -> object:
        opened.append(_listen_locally() if slot else _listen(address, meeting_address, ask_owner))
        return os.fsdecode(opened[0].getsockname()) if slot else local_address(opened[0])

    try:
        names = ranks.gather(listen)
    except GossipError:
        for one in opened:
            one.close()
        raise
    if not slot:
        siblings = [socket.socket(socket.AF_UNIX) for _ in sharing[1:]]
        for sibling, rank in zip(siblings, sharing[1:], strict=True):
            sibling.connect(names[rank])
        return Server(opened[0], job, tls=tls, siblings=siblings), slot
    with opened[0] as local:
        calls = local.accept()[0]
    with suppress(OSError, ValueError):
        os.unlink(names[ranks.rank])
    return Server(calls, job, tls=tls, address=tuple(names[sharing[0]])), slot


def _needs_the_port(meeting_address: Address) -> bool:
    """Return whether the others can meet this machine only if it listens on the meeting's port.

    That is so if the host is one of this machine's interfaces. On the loopback interface the port
    may be a tunnel to another machine, unless this machine's torchrun is known to have it.
    """
    host, port = meeting_address
    try:
        targets = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return False
    hosts = [f"{target[4][0]}" for target in targets]
    if any(ip_address(one).is_loopback for one in hosts):
        return os.environ.get("MASTER_PORT") == f"{port}"
    return any(address_towards(one) == one for one in hosts)


def _listen(
    address: Address,
    meeting_address: Address | None,
    ask_owner: Callable[[], dict[str, Any] | None],
) -> socket.socket:
    """Open the port; ``ask_owner`` returns the answer of a node with our secret that has it."""
    host, port = address
    began = time.monotonic()
    deadline = began + RELEASE_TIMEOUT
    reported = ""
    if host == "::" and socket.has_dualstack_ipv6():
        host = ""  # As for other servers, it stands for all interfaces, by IPv6 and IPv4.
    while True:
        try:
            return bind(host, port)
        except OSError as error:
            if meeting_address and (owner := ask_owner()) is not None:
                if OTHER_JOB not in owner or not _needs_the_port(meeting_address):
                    return bind(host, 0)
                status = (
                    f"waiting for another job to end ({owner[OTHER_JOB]}), which has port {port}"
                )
                if time.monotonic() > began + setting("MEET_TIMEOUT"):
                    raise NoJobError(f"this machine gave up {status}. {SEPARATE_JOBS}") from None
                if status != reported:
                    messages.show(f"this machine is {status}. {SEPARATE_JOBS}")
                    reported = status
                deadline = time.monotonic() + RELEASE_TIMEOUT
            elif error.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                if meeting_address and not _needs_the_port(meeting_address):
                    return bind(host, 0)
                raise ConfigError(_cannot_listen(address, error)) from None
        time.sleep(5 * PAUSE)


def _cannot_listen(address: Address, error: OSError) -> str:
    """Return the message for a port that cannot be opened, with the remedy for its cause."""
    where = Endpoint(*address) if address[0] else f"port {address[1]}"
    reason = f"{error.strerror}".partition(" (while")[0]
    choose = "another port by GOSSIP_HVD_MEET and GOSSIP_HVD_LISTEN, or by --port of launch."
    if error.errno == errno.EADDRINUSE:
        remedy = (
            "Another job may use the port, or torchrun itself, which takes 29500 unless it is "
            f"started with --standalone. Stop that program, or choose {choose}"
        )
    elif error.errno == errno.EACCES:
        remedy = f"Only root may open ports below 1024. Choose {choose}"
    else:
        remedy = (
            "That is no address of this machine's interfaces; a public address often belongs to a "
            "router. Set GOSSIP_HVD_LISTEN to the port alone."
        )
    return f"{socket.gethostname()} cannot listen on {where}: {reason}. {remedy}"


def _listen_locally() -> socket.socket:
    """Listen for the rank that passes calls on. TMPDIR may be too long for a socket's name."""
    listener, name = socket.socket(socket.AF_UNIX), f"gossip_hvd-{secrets.token_hex(16)}"
    listener.bind(f"\0{name}")
    listener.listen(1)
    return listener

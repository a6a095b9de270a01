"""How the ranks meet for other libraries: at an address of rank 0, and in long barriers."""

from __future__ import annotations

import math
import os
import socket
import time
from contextlib import suppress
from typing import NamedTuple

from gossip_hvd.failures.waits import while_waiting
from gossip_hvd.failures.watch import Patience
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.transport import interfaces
from gossip_hvd.transport.mpi import tuning
from gossip_hvd.transport.world import World

WHAT = "init_process_group"
CONNECT = 5.0
"""Seconds after which an address counts as unreachable."""


class Route(NamedTuple):
    """An address of rank 0, a port that was free there, and this host's interface towards it."""

    address: str
    port: int
    interface: str | None


def wait_for_all(what: str, *, timeout: bool = True) -> None:
    """A barrier for ranks that wait while one downloads, converts or saves.

    It fails if a rank has left, or after ``GOSSIP_HVD_SHUTDOWN_TIMEOUT``.

    Args:
        what: named in warnings and errors.
        timeout: False to wait without a limit and without a warning.
    """
    current = session.current()
    with current.patient(), while_waiting(lambda: time.sleep(1e-3)):
        if not timeout:
            current.watch.patience = Patience(math.inf, math.inf)
        current.world.barrier(what)


def find_route(world: World) -> Route | None:
    """Try rank 0's addresses on MPI's interfaces; None if no one serves all hosts. All call."""
    own = {name: f"{address}" for name, address in interfaces.addresses().items()}
    one_host = len(set(world.hosts)) == 1
    named = os.environ.get("GLOO_SOCKET_IFNAME", "").split(",") + tuning.used_interfaces()
    offered = ["127.0.0.1"] if one_host else [own[n] for n in named if n in own and n != "lo"]
    with socket.socket() as listener:
        if not world.rank:
            listener.bind((offered[0] if one_host else "", 0))
            listener.listen(socket.SOMAXCONN)
        offered, port = gather_values(world, (offered, listener.getsockname()[1]), WHAT)[0]
        sources = {}
        for address in () if world.local_rank else dict.fromkeys(offered):
            if address in own.values() and world.hosts[world.rank] != world.hosts[0]:
                continue  # Every host has it, as that of Docker's bridge.
            with suppress(OSError), socket.create_connection((address, port), CONNECT) as probe:
                sources[address] = probe.getsockname()[0]
        told = gather_values(world, sources, WHAT)
    by_host = {host: told[world.hosts.index(host)] for host in set(world.hosts)}
    for address in offered:
        if all(address in reached for reached in by_host.values()):
            source = by_host[world.hosts[world.rank]][address]
            return Route(address, port, next((n for n in own if own[n] == source), None))
    return None

"""Finds the nodes of a job that starts: its machines, virtual nodes, or sites."""

from __future__ import annotations

import logging
import socket

from gossip_hvd.job.agreement import gather_values
from gossip_hvd.topology import sites
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.topology.sites import Declared, Host
from gossip_hvd.transport.world import World

log = logging.getLogger("gossip_hvd")


def find_nodes(world: World, node_size: int | None, wanted: Declared | str) -> Cluster:
    """The nodes of a job; all ranks must call, with equal arguments.

    Args:
        world: all ranks.
        node_size: ranks of a virtual machine; None for the physical machines.
        wanted: the declared sites, ``"auto"`` or ``"none"``.

    Raises:
        ConfigError: on every rank, if the declaration does not fit the job.
    """
    flat = (
        Cluster.by_host(world.hosts)
        if node_size is None
        else Cluster.grouped(world.size, node_size)
    )
    if isinstance(wanted, str):
        return flat
    groups, unknown = sites.ranks_of(wanted, hosts_of(world, wanted))
    if unknown and not world.rank:
        log.warning("gossip_hvd: sites: this job has no host %s.", sites.listed(unknown))
    return flat.in_sites(groups)


def hosts_of(world: World, declared: Declared = ()) -> list[Host]:
    """The machines of a job, with those of the declared addresses that each has; all must call."""
    mine = None
    if not world.local_rank:
        addresses = [entry for site in declared for entry in site if sites.is_address(entry)]
        mine = socket.gethostname(), [address for address in addresses if _is_here(address)]
    told = gather_values(world, mine, "init")
    machines = Cluster.by_host(world.hosts).nodes
    return [Host(told[ranks[0]][0], ranks, tuple(told[ranks[0]][1])) for ranks in machines]


def _is_here(address: str) -> bool:
    """Whether this machine has an IP address; nothing is sent."""
    try:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True

"""Brings together nodes that were started as jobs of their own, and connects them by sockets."""

from __future__ import annotations

from typing import Any

from gossip_hvd import messages
from gossip_hvd.anywhere.rendezvous.arrival import Arrival, arrive
from gossip_hvd.anywhere.sockets.communicator import Network
from gossip_hvd.anywhere.sockets.emulation import EmulatedUplink
from gossip_hvd.job.first_lines import emulating
from gossip_hvd.settings import setting
from gossip_hvd.topology.nodes import Cluster


def meet_others(mpi: Any, comm: Any) -> tuple[Network, Cluster]:
    """Make one world of machines that meet by address, for a job that ends when one is lost.

    Returns:
        What replaces MPI, and the nodes.
    """
    arrival = arrive(mpi, comm, "abort")
    emulate_link(arrival)
    cluster = arrival.cluster.flat.in_sites(arrival.nodes)  # Single machines are no sites.
    return Network(arrival.links, cluster.flat.node_of(arrival.links.rank)), cluster


def emulate_link(arrival: Arrival) -> None:
    """Slow this rank's sockets down if ``GOSSIP_HVD_EMULATE_LINK`` is set; each node says so."""
    if link := setting("EMULATE_LINK"):
        (bits, round_trip), links = link, arrival.links
        own = next(node for node in arrival.nodes if links.rank in node)
        links.emulate(EmulatedUplink(bits, round_trip, own))
        if links.rank == own[0]:
            messages.warn("emulated link", emulating(bits, round_trip, everything=True))

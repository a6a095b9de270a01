"""Makes one world of machines that meet by address, for a job that ends when a node is lost."""

from __future__ import annotations

from typing import Any

from gossip_hvd.rendezvous.arrival import arrive
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport.sockets.communicator import Network


def meet_others(mpi: Any, comm: Any) -> tuple[Network, Cluster]:
    """Connect this node's ranks with all others; returns what replaces MPI, and the nodes."""
    arrival = arrive(mpi, comm, "abort")
    cluster = arrival.cluster.flat.in_sites(arrival.nodes)  # Single machines are no sites.
    return Network(arrival.links, cluster.flat.node_of(arrival.links.rank)), cluster

"""Says so if the hosts of a fault-tolerant job fall into sites that were not declared.

A site is one MPI job, and these have been started before any round trip is known.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np

from gossip_hvd import messages
from gossip_hvd.anywhere.elastic.job import LastingJob
from gossip_hvd.job.agreement import Gatherer, gather_values
from gossip_hvd.topology.detection import FAST, detect


def advise_sites(world: Gatherer, job: LastingJob, *, wanted: bool) -> None:
    """At the start, rank 0 prints the declaration of sites, if ``wanted``; all ranks must call."""
    if job.connector.has_sites or job.membership.joining or not job.links.far:
        return
    me = job.links.rank
    is_first = any(node[0] == me for node in job.operations.program_view.nodes)
    told = gather_values(world, (me, [*job.links.round_trips().items()] * is_first), "init")
    if wanted and not world.rank:
        hosts = {rank: place.host for rank, place in job.connector.addresses.copy().items()}
        trips = {rank: dict(pairs) for rank, pairs in told}
        if text := advice(job.operations.program_view.nodes, hosts, trips):
            messages.warn("sites", text)


def advice(
    nodes: Sequence[Sequence[int]],
    hosts: Mapping[int, str],
    trips: Mapping[int, Mapping[int, float]],
) -> str:
    """What to tell the user; empty for a flat or an unclear network.

    Args:
        nodes: the ranks of each.
        hosts: by rank, the name of its host.
        trips: by a node's first rank, the seconds to other ranks and back.
    """
    firsts = [node[0] for node in nodes]
    seconds = np.array([[trips.get(a, {}).get(b, np.nan) for b in firsts] for a in firsts])
    seconds = np.fmin(seconds, seconds.T)
    if (found := detect(len(nodes), lambda landmarks: seconds[:, landmarks])) is None:
        return ""
    sites = [Counter(hosts[rank] for node in site for rank in nodes[node]) for site in found.sites]
    if all(len(site) == 1 for site in sites):  # Several nodes on a host are the user's choice.
        return ""
    written = ";".join(",".join(f"{host}:{n}" for host, n in site.items()) for site in sites)
    return (
        f"the hosts fall into {len(sites)} sites: round trips take up to {found.inside * 1e3:.2f} "
        f"ms in a site, and {found.between * 1e3:.1f} ms or more between sites. Each host sends "
        f'its own copy between them. To send one for each site, use launch --sites "{written}" in '
        f"place of the hosts, but only if the links inside a site carry {FAST / 1e9:.0f} Gbit/s or "
        "more, since it averages gradients in every step. To keep this job as it is, set "
        "GOSSIP_HVD_SITES=none."
    )

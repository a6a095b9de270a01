"""Turns a job of machines into one of sites, each of which is one node behind its uplink.

A site of m machines averages N bytes of gradients in a ring, over links of the bandwidth B and the
latency λ. The ring's bytes take T = 2 (m − 1)/m · N/B. Backward hides them for a time H, but never
those of the last of its K layers, so the computation of a step grows by

    max(T − H, T/K) + 2 (m − 1) λ .

The rounds between sites are then those between any nodes; ``speeds`` adds the gather in the site.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from gossip_hvd.auto.step_times.step_time import after_first_gradient, exposed
from gossip_hvd.errors import ConfigError
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.speeds import Speeds


def in_sites(job: Job, sites: Sequence[int], speeds: Speeds) -> Job:
    """The same job with its machines in sites.

    Args:
        job: its nodes are the machines, and it computes for as long as one of them alone.
        sites: the number of machines of each site.
        speeds: of the uplinks, with those inside a site as ``site``.

    Returns:
        The job whose nodes are the sites; a site is late if any of its machines is.

    Raises:
        ConfigError: if the sites do not have the job's machines, or ``speeds`` has no ``site``.

    Example:
        >>> from gossip_hvd.costs import Job, Speeds, in_sites, predict
        >>> from gossip_hvd.methods import Crossover
        >>> speeds = Speeds.of_link(200e6, latency=0.01, site=Speeds.of_link(10e9))
        >>> job = Job.of(nodes=8, ranks=1, nbytes=34_000_000, compute=1.0)
        >>> round(predict(Crossover(), in_sites(job, (3, 5), speeds), speeds).seconds, 1)
        2.5
    """
    if job.sites or sum(sites) != job.nodes or min(sites) < 1:
        raise ConfigError(f"sites={sites!r:.50}: expected a division of {job.nodes} machines.")
    if speeds.site is None:
        raise ConfigError("in_sites: the speeds lack `site`, those of the links inside a site.")
    most, (chance, delay) = max(sites), job.late
    ring = 2 * (most - 1) / most * job.layout.nbytes / speeds.site.bandwidth
    waits = exposed(ring, 2 * (most - 1) * speeds.site.latency, after_first_gradient(job.compute))
    return replace(
        job,
        nodes=len(sites),
        ranks=job.ranks * min(sites),
        compute=job.compute + waits,
        late=(1 - (1 - chance) ** (job.nodes / len(sites)), delay),
        sites=tuple(sites),
    )

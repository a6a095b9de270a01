"""Measures a cluster, predicts steps from these numbers, and compares them with real ones."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

from gossip_hvd import __version__
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.job.sites import hosts_of
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import BACKWARD
from gossip_hvd.tools.costs.job import Job, in_sites
from gossip_hvd.tools.costs.measured import Measured
from gossip_hvd.tools.costs.prediction import Prediction, predict
from gossip_hvd.tools.costs.speeds import Speeds
from gossip_hvd.tools.measure.busy import Usage, busy_since, sharing
from gossip_hvd.tools.measure.links import (
    LinkSpeeds,
    at_once,
    findings,
    measure_links,
    measure_sites,
)
from gossip_hvd.tools.measure.steps import measure_step
from gossip_hvd.tools.measure.team import Team
from gossip_hvd.tools.measure.uplinks import shared_uplinks
from gossip_hvd.topology.sites import written

TRANSFER, LARGEST = 0.25, 100_000_000
"""Seconds that the transfer takes of a model that the user does not name, and its most bytes."""


class Candidate(NamedTuple):
    """A method with its timing and wire dtype."""

    method: str
    timing: str
    wire_dtype: str | None = None


MAIN = (
    Candidate("allreduce", BACKWARD),
    Candidate("rounded_allreduce", BACKWARD),
    Candidate("crossover", BACKWARD),
    Candidate("crossover", BACKWARD, "int8"),
    Candidate("crossover", "atc"),
    Candidate("crossover", "awc"),
    Candidate("crossover", "awc", "int8"),
    Candidate("gossip_pga", "awc"),
)
"""The choices whose steps are measured."""


@dataclass(frozen=True)
class BenchOptions:
    """What to measure.

    Attributes:
        nbytes: of the model; None for one whose transfer takes ``TRANSFER`` seconds, or less.
        compute: seconds of a local step; None for as many as the transfer takes.
        steps: how many steps of each choice are counted; 0 measures links only.
        choices: the methods.
        segments: of the model.
        find_sites: whether to look for shared uplinks, if the cluster has no sites yet.
    """

    nbytes: int | None = None
    compute: float | None = None
    steps: int = 6
    choices: Sequence[Candidate] = MAIN
    segments: int = 8
    find_sites: bool = True


@dataclass(frozen=True)
class BenchResults:
    """Everything that was found.

    Attributes:
        cluster: its numbers.
        names: of the nodes.
        one_host: whether all nodes are on one machine, and so have no network between them.
        links: between all pairs.
        slow: sentences about slow nodes and links.
        job: the model and the computation.
        steps: each prediction, and the seconds that were measured.
        busy: sentences about machines on which other programs computed meanwhile.
        sites: their declaration; empty on a flat network. With sites, they are the nodes.
        by_bandwidth: whether simultaneous transfers have shown them; a job must then be told.
    """

    cluster: Measured
    names: Sequence[str]
    one_host: bool
    links: LinkSpeeds
    slow: Sequence[str]
    job: Job
    steps: Sequence[tuple[Prediction, float]]
    busy: Sequence[str] = ()
    sites: str = ""
    by_bandwidth: bool = False

    def plain(self) -> dict[str, Any]:
        """As values for JSON, in bytes and seconds; NaN for what was not measured."""
        inside = self.links.inside
        return {
            "gossip_hvd": __version__,
            "cluster": self.cluster.plain(),
            "names": list(self.names),
            "sites": self.sites or None,
            "rates": self.links.rates.tolist(),
            "latencies": self.links.latencies.tolist(),
            "alone": self.links.alone,
            "inside": None if inside is None else {"bandwidth": inside[0], "latency": inside[1]},
            "slow": list(self.slow),
            "busy": list(self.busy),
            "model_bytes": self.job.layout.nbytes,
            "compute": self.job.compute,
            "transfer": self.transfer,
            "steps": [
                {
                    "method": found.method,
                    "timing": found.timing,
                    "wire_dtype": found.wire_dtype,
                    "predicted": found.seconds,
                    "measured": seconds,
                }
                for found, seconds in self.steps
            ],
        }

    @property
    def transfer(self) -> float:
        """Seconds that the link needs to send one model and to receive one."""
        return self.job.layout.nbytes / self.cluster.speeds.bandwidth


def measure(
    team: Team, asked: BenchOptions, tell: Callable[[str], None] = lambda _: None
) -> BenchResults:
    """Measure the cluster; every rank calls it and has the same result.

    Args:
        team: all ranks; two nodes or more.
        asked: the model and the methods.
        tell: gets a line whenever a part of the measurement begins.
    """
    before, hosts = Usage.now(), len(set(team.world.hosts))
    parts = 1 + len(asked.choices) * bool(asked.steps)
    kind = "sites" if team.cluster.machines else "nodes"
    tell(f"[1/{parts}] the links between {len(team.cluster.nodes)} {kind}")
    links = measure_links(team)
    divided = _in_sites(team, links) if asked.find_sites and hosts > 1 else None
    if divided is not None:
        tell(f"      the uplinks of {len(divided.cluster.nodes)} sites")
        team, links = divided, measure_links(divided)
    names, (cluster, slow) = _names(team), _cluster(team, links)
    for sentence in busy_since(before, team):
        tell(f"      busy: {sentence}")
    speeds = cluster.speeds
    nbytes = asked.nbytes or min(LARGEST, round(speeds.bandwidth * TRANSFER))
    compute = nbytes / speeds.bandwidth if asked.compute is None else asked.compute
    job = Job.of(cluster.nodes, cluster.ranks, nbytes, compute, asked.segments)
    if cluster.sites:  # The measured steps have no average of gradients.
        job = replace(in_sites(job, cluster.sites, speeds), compute=compute)
    steps: list[tuple[Prediction, float]] = []
    for choice in asked.choices if asked.steps else ():
        tell(f"[{len(steps) + 2}/{parts}] steps of {', '.join(filter(None, choice))}")
        method = method_of(choice.method)
        found = predict(method, job, speeds, choice.timing, choice.wire_dtype)
        options = EngineOptions(timing=found.timing, wire_dtype=choice.wire_dtype)
        seconds = measure_step(team, method, job.layout, compute, options, asked.steps)
        steps.append((found, seconds))
    slow = findings(links.rates, names) + slow if hosts > 1 else []  # memory is no network
    busy = busy_since(before, team)
    sites = written(team.cluster.nodes, hosts_of(team.world)) if cluster.sites else ""
    return BenchResults(
        cluster, names, hosts == 1, links, slow, job, steps, busy, sites, bool(divided)
    )


def _in_sites(team: Team, links: LinkSpeeds) -> Team | None:
    """The same ranks in sites, if their network seemed flat and has shared uplinks."""
    cluster = team.cluster
    groups = [] if cluster.machines else shared_uplinks(links.rates, partial(at_once, team))
    sites = [[rank for node in group for rank in cluster.nodes[node]] for group in groups]
    return replace(team, cluster=cluster.in_sites(sites)) if sites else None


def _cluster(team: Team, links: LinkSpeeds) -> tuple[Measured, list[str]]:
    """Measure the processors and the links inside sites; also returns the slow ones of these."""
    factor, machines = sharing(team), team.of_machines
    usual = Speeds(links.bandwidth, links.latency)
    speeds = replace(usual, mixing=usual.mixing / factor)
    sizes, slow = tuple(map(len, team.cluster.machines)), []
    site = speeds if sizes else None  # If each site is one machine, its link is its uplink.
    if max(sizes, default=1) > 1:
        inside, names = measure_sites(team), _names(machines)
        site = replace(speeds, bandwidth=inside.slowest, latency=inside.latency)
        for first, end in pairwise(accumulate(sizes, initial=0)):
            slow += findings(inside.rates[first:end, first:end], names[first:end])
    nodes = machines.cluster
    return Measured(
        len(nodes.nodes), max(nodes.node_sizes), replace(speeds, site=site), sizes
    ), slow


def _names(team: Team) -> list[str]:
    """The host of each node's first rank; with its number if several nodes are on one host."""
    every = team.world.allgather(socket.gethostname().encode(), "the names of hosts")
    hosts = [every[ranks[0]].decode(errors="replace") for ranks in team.cluster.nodes]
    if team.cluster.machines:
        return [f"site {i} ({host})" for i, host in enumerate(hosts)]
    several = len(set(hosts)) < len(hosts)
    return [f"node {i} on {host}" if several else host for i, host in enumerate(hosts)]

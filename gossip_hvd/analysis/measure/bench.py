"""Measures a cluster, predicts steps from these numbers, and compares them with real ones."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from gossip_hvd import __version__
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.analysis.choices import suitable
from gossip_hvd.analysis.costs import Advice, Job, Measured, Prediction, Speeds, Study, recommend
from gossip_hvd.analysis.costs.advice import among
from gossip_hvd.analysis.measure.busy import Usage, busy_since, sharing
from gossip_hvd.analysis.measure.links import LinkSpeeds, findings, measure_links
from gossip_hvd.analysis.measure.steps import measure_step
from gossip_hvd.analysis.measure.team import Team
from gossip_hvd.methods import method_of
from gossip_hvd.methods.plan import BACKWARD, PAPERS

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
    """

    nbytes: int | None = None
    compute: float | None = None
    steps: int = 6
    choices: Sequence[Candidate] = MAIN
    segments: int = 8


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
        advice: for this job.
        busy: sentences about machines on which other programs computed meanwhile.
    """

    cluster: Measured
    names: Sequence[str]
    one_host: bool
    links: LinkSpeeds
    slow: Sequence[str]
    job: Job
    steps: Sequence[tuple[Prediction, float]]
    advice: Advice
    busy: Sequence[str] = ()

    def plain(self) -> dict[str, Any]:
        """As values for JSON, in bytes and seconds; NaN for what was not measured."""
        inside = self.links.inside
        return {
            "gossip_hvd": __version__,
            "cluster": self.cluster.plain(),
            "names": list(self.names),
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
            "advice": {"arguments": self.advice.arguments, "reason": self.advice.reason},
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
    names, before = _names(team), Usage.now()
    parts = 1 + len(asked.choices) * bool(asked.steps)
    tell(f"[1/{parts}] the links between {len(names)} nodes")
    links, factor = measure_links(team), sharing(team)
    for sentence in busy_since(before, team):
        tell(f"      busy: {sentence}")
    usual = Speeds(links.bandwidth, links.latency)
    speeds = replace(usual, mixing=usual.mixing / factor, message=usual.message * factor)
    nodes, ranks = len(team.cluster.nodes), max(team.cluster.node_sizes)
    nbytes = asked.nbytes or min(LARGEST, round(speeds.bandwidth * TRANSFER))
    compute = nbytes / speeds.bandwidth if asked.compute is None else asked.compute
    hosts = len(set(team.world.hosts))
    largest = EngineOptions().largest
    job = Job.of(nodes, ranks, nbytes, compute, asked.segments, largest=largest)
    predictions = [_predicted(choice, job, speeds) for choice in asked.choices]
    steps: list[tuple[Prediction, float]] = []
    for choice, found in zip(asked.choices if asked.steps else (), predictions, strict=False):
        tell(f"[{len(steps) + 2}/{parts}] steps of {', '.join(filter(None, choice))}")
        options = EngineOptions(timing=found.timing, wire_dtype=choice.wire_dtype)
        method = method_of(choice.method)
        seconds = measure_step(team, method, job.layout, compute, options, asked.steps)
        steps.append((found, seconds))
    cluster = Measured(nodes, ranks, speeds)
    slow = findings(links.rates, names) if hosts > 1 else []  # memory is no network
    advice, busy = _advice(job, speeds, steps), busy_since(before, team)
    return BenchResults(cluster, names, hosts == 1, links, slow, job, steps, advice, busy)


def _predicted(choice: Candidate, job: Job, speeds: Speeds) -> Prediction:
    return Study(method_of(choice.method), job).predict(speeds, choice.timing, choice.wire_dtype)


def _advice(job: Job, speeds: Speeds, steps: Sequence[tuple[Prediction, float]]) -> Advice:
    """Among the rows of the table of choices that were measured; without any, from predictions."""
    measured = {
        (method_of(one.method), one.timing, one.wire_dtype): replace(
            one, seconds=seconds, late=seconds, waiting=one.waiting + seconds - one.seconds
        )
        for one, seconds in steps
    }
    rows = [
        (row, step)
        for row in suitable(job.nodes)
        for key, step in measured.items()
        if key == (row.method, PAPERS.get(row.timing, row.timing), row.wire_dtype)
    ]
    return among(rows) if rows else recommend(job, speeds)


def _names(team: Team) -> list[str]:
    """The host of each node's first rank; with its number if several nodes are on one host."""
    every = team.world.allgather(socket.gethostname().encode(), "the names of hosts")
    hosts = [every[ranks[0]].decode(errors="replace") for ranks in team.cluster.nodes]
    several = len(set(hosts)) < len(hosts)
    return [f"node {i} on {host}" if several else host for i, host in enumerate(hosts)]

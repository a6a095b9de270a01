"""Predicts a run that was observed: what its steps should have cost on a measured cluster."""

from __future__ import annotations

from gossip_hvd.methods.registry import method_in
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.prediction import predict
from gossip_hvd.tools.costs.speeds import Speeds
from gossip_hvd.tools.report.report import Report


def predicted(report: Report, speeds: Speeds) -> dict[str, float]:
    """What a step of the run's first model costs if it computes for as long as it did.

    Args:
        report: of the run.
        speeds: of the cluster.

    Returns:
        Some of ``gossip_hvd.tools.report.measures.MEASURES``; none if no model has gossiped.

    Raises:
        ValueError: if the method is none of this library's own, or if only one of run and cluster
            has sites.
    """
    sites = tuple(map(len, report.run.machines))
    if bool(sites) != bool(speeds.site):
        has, lacks = ("run", "measured cluster") if sites else ("measured cluster", "run")
        raise ValueError(f"the {has} has sites, and the {lacks} has none.")
    for facts in report.run.models.values():
        computing = sum(one.compute + one.node for one in report.times) / max(1, len(report.times))
        sizes, nodes = facts["segments"].values(), report.run.nodes
        ranks = (min if sites else max)(map(len, nodes))
        job = Job.of(len(nodes), ranks, sum(sizes), computing, segments=len(sizes), sites=sites)
        found = predict(
            method_in(facts["method"]), job, speeds, facts["timing"], facts["wire_dtype"]
        )
        return {
            "step_seconds": found.seconds,
            "exposed_wait_seconds": found.waiting,
            "megabytes_sent": found.sent / 1e6,
        }
    return {}

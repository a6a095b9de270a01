"""What ``plan`` predicts for a runner of gossip_hvd; no measured step on that link is used."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.curve.points import RUNNERS, Point
from benchmarks.curve.report import Curve
from benchmarks.testbed import site_sizes
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.auto.choices import Choice
from gossip_hvd.costs import Job, Speeds, Study, in_sites


def predicted(curve: Curve, point: Point, name: str, hosts: int) -> float:
    """Seconds of a step; on a flat network from the nominal values alone."""
    if point.sites:
        job, speeds = _in_sites(curve, point)
    else:
        job = _job(point, hosts, point.compute)
        speeds = Speeds.of_link(point.megabits * 1e6, point.round_trip / 2e3 or Speeds.latency)
    choice = Choice(name, "", RUNNERS[name].options, "")
    return Study(choice.method, job).predict(speeds, choice.timing, choice.wire_dtype).seconds


def _job(point: Point, hosts: int, compute: float) -> Job:
    return Job.of(hosts, 1, point.nbytes, compute, point.layers, largest=EngineOptions().largest)


def _in_sites(curve: Curve, point: Point) -> tuple[Job, Speeds]:
    """From the uplinks' nominal values and the runner ``alone``.

    Hosts share the cores, which makes the optimizer and the links inside a site so much slower.
    """
    sizes, cores = site_sizes(point.sites), curve.mean(point, "alone", "cores")
    slower = max(1.0, sum(sizes) / cores)
    step, optimizer, exchange = (
        curve.mean(point, "alone", figure) for figure in ("step", "optimizer", "exchange")
    )
    site = Speeds(point.nbytes / exchange / slower)
    speeds = Speeds.of_link(point.megabits * 1e6, point.round_trip / 2e3 or site.latency, site)
    speeds = replace(speeds, mixing=speeds.mixing / slower, message=speeds.message * slower)
    job = _job(point, sum(sizes), step + (slower - 1) * optimizer)
    return in_sites(job, sizes, speeds), speeds

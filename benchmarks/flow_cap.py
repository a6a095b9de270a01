"""Times gossip with one peer on a link whose TCP flows are each capped at a fifth of its rate.

    python -m benchmarks.flow_cap [--megabits 1000]

Two hosts of the testbed run blocking steps of the real engine, without any computation. Each row
says which part of the link's rate the weights get, with and without the cap.
"""

from __future__ import annotations

import argparse
import sys

from benchmarks.testbed import Testbed, TestbedError, exit_on_sigterm
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.methods import Crossover
from gossip_hvd.tools.bare_job import bare_job
from gossip_hvd.tools.measure.steps import measure_step
from gossip_hvd.tools.measure.team import Team
from gossip_hvd.transport.mpi import tuning

AWS = "default on AWS"
WAYS = {
    "default elsewhere": {},
    AWS: {},
    "nine connections": {f"{tuning.PREFIX}btl_tcp_links": f"{tuning.CONNECTIONS}"},
}
"""The rows, each with the user's settings of Open MPI."""

SECONDS, STEPS = 0.3, 8
"""How long the model takes on the link, and how many steps are timed."""


def run_rank(megabits: int, way: str) -> None:
    """Run one host's side; rank 0 prints the part of the link that a step uses."""
    if way == AWS:
        tuning.AMAZON = ""  # A virtual interface has no vendor, and now counts as AWS's.
    layout = Layout.equal([Field("weights", "float32", round(SECONDS * megabits * 1e6 / 32), 4)], 1)
    with bare_job() as (world, cluster):
        team, options = Team(world, cluster, world.wire()), EngineOptions(timing="blocking")
        seconds = measure_step(team, Crossover(), layout, 0.0, options, STEPS)
        if world.rank == 0:
            print(SECONDS / seconds)


def measure(bed: Testbed, way: str, megabits: int, *, is_capped: bool) -> float:
    """Return the part of the link that a step uses."""
    for host in bed.hosts:
        bed.cap_flows(host, f"{megabits // 5}mbit" if is_capped else None)
    rank = [sys.executable, "-m", "benchmarks.flow_cap", "--rank", way, "--megabits", f"{megabits}"]
    options = {"timeout": 60, "capture_output": True, "text": True}
    ended = bed.run([*bed.mpirun(1), *rank], env=WAYS[way], **options)
    if ended.returncode:
        raise TestbedError(f"a host has failed: {ended.stderr}")
    return float(ended.stdout)


def main() -> None:
    """Print a table with one row for each way."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.flow_cap")
    parser.add_argument("--megabits", type=int, default=1000, help="of a link, in each second")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=[*WAYS])
    parser.add_argument("--congestion", default="cubic", help="TCP's congestion control")
    parser.add_argument("--name", default="cap", help="prefix of the hosts' names")
    parser.add_argument("--rank", help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.rank:
        run_rank(asked.megabits, asked.rank)
        return
    exit_on_sigterm()
    print("| connections | no cap | flows capped at a fifth |\n|---|--:|--:|")
    with Testbed(2, f"{asked.megabits}mbit", name=asked.name, congestion=asked.congestion) as bed:
        for way in asked.ways:
            parts = [measure(bed, way, asked.megabits, is_capped=one) for one in (False, True)]
            print(f"| {way} | {parts[0]:.0%} | {parts[1]:.0%} |", flush=True)


if __name__ == "__main__":
    try:
        main()
    except TestbedError as error:
        sys.exit(f"flow_cap: {error}")

"""What the sparse recipe adds to a job: processor time, bytes on the link, and memory.

    python -m benchmarks.footprint    # two minutes; needs root (see benchmarks/testbed) and 11 GB

Each rank trains by SGD with momentum, first alone and then with the recipe; computation is sleep.

- Time and bytes: four hosts at 100 Mbit/s and 50 ms, with 100 MB of weights and 0.16 s of sleep, so
  that transfer is 50 times compute. The time is that of the whole process, polling included. The
  bytes are by the link's counter, against those of a float32 all-reduce on the same links.
- Memory: two hosts with 1 GB of weights. It is the peak resident size, from the first broadcast to
  the merge. A host has one rank, so a shard is the whole model.
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from statistics import fmean
from typing import Any

from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench, launch
from benchmarks.race.saving import add_save
from benchmarks.testbed import NAME, NETWORK, Testbed, exit_on_sigterm, refusal

TIMED = Bench(4, 1, "100mbit", 100_000_000, compute=0.16, steps=30)
LARGE = Bench(2, 1, None, 1_000_000_000, compute=0, steps=3)
ALLREDUCE = '{"method": "allreduce"}'


def added(bench: Bench, asked: argparse.Namespace, *extra: str) -> list[dict[str, float]]:
    """For each rank, the figures with the options less those without them."""
    links: dict[str, Any] = {"round_trip": 50} if bench.rate else {}
    contender = Contender("footprint", "footprint", ("--options", asked.options, *extra))
    with Testbed(bench.hosts, bench.rate, name=asked.name, network=asked.network, **links) as bed:
        ranks = launch(bed, bench, contender)
    return [{key: one - r["without"][key] for key, one in r["with"].items()} for r in ranks]


def main() -> str | None:
    """Measure, print and save; returns why it cannot."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--options", default='{"recipe": "sparse"}', help="in JSON")
    parser.add_argument("--only", choices=["time", "memory"])
    add_save(parser, "footprint")
    parser.add_argument("--name", default=NAME, help="of the hosts")
    parser.add_argument("--network", type=int, default=NETWORK)
    asked = parser.parse_args()
    if reason := refusal():
        return f"footprint: {reason}"
    found = {}
    if asked.only != "memory":
        ranks = added(TIMED, asked, "--warm-up", "10")
        exact = added(replace(TIMED, steps=1), asked, "--warm-up", "1", "--options", ALLREDUCE)
        dense = fmean(rank["sent"] for rank in exact)
        found["ns a weight and step"] = [4e9 * rank["cpu"] / TIMED.nbytes for rank in ranks]
        found["times fewer bytes"] = [dense / rank["sent"] for rank in ranks]
    if asked.only != "time":
        ranks = added(LARGE, asked, "--broadcast")
        found["shards of memory"] = [rank["peak"] / LARGE.nbytes for rank in ranks]
    for name, values in found.items():
        print(f"{name}: {fmean(values):.2f}; ranks from {min(values):.2f} to {max(values):.2f}")
    if asked.save:
        asked.save.write(found)
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())

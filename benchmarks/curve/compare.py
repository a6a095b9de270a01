"""Compares the step times of two commits, paired; all rows take ten minutes.

    python -m benchmarks.curve.compare main               # main against this work tree
    python -m benchmarks.curve.compare v1 v2 --rows long one-peer

Both versions run at once, on hosts of their own, and alternate every few steps while the other is
stopped. So a drift of the machine's speed meets both alike, and each turn gives one ratio. This
needs root (see benchmarks/testbed).
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.curve.points import RUNNERS, Point
from benchmarks.curve.report import ms, ratio, rows_of
from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench, ContenderError
from benchmarks.race.saving import ROOT
from benchmarks.race.turns import in_turns
from benchmarks.testbed import TestbedError, exit_on_sigterm


class Case(NamedTuple):
    """One row of the comparison: a runner of ``RUNNERS`` at a point, on hosts of so many ranks."""

    runner: str
    point: Point
    hosts: int = 2
    ranks: int = 1


ROWS = {
    "fast": Case("backward", Point(0, 0.2, 34_000_000, 8)),
    "slow": Case("backward", Point(200, 0.2, 8_500_000, 8)),
    "long": Case("backward", Point(1000, 0.2, 34_000_000, 8, 40)),
    "delayed": Case("awc", Point(200, 0.2, 8_500_000, 8), hosts=4),
    "slow-long": Case("backward", Point(50, 0.2, 8_500_000, 8, 40), hosts=4),
    "many-tensors": Case("backward", Point(200, 0.2, 8_500_000, 300, 40), hosts=4),
    "sites": Case("backward", Point(500, 0.2, 34_000_000, 8, 20, "2+2"), hosts=4),
    "one-peer": Case("awc-one-peer", Point(200, 1.0, 34_000_000, 8), hosts=4, ranks=2),
}

ON_REQUEST = {
    "batches": Case("backward", Point(2500, 0.2, 34_000_000, 300)),
    "slow-four": Case("backward", ROWS["slow"].point, hosts=4),
    "one-peer-one-rank": Case("awc-one-peer", ROWS["one-peer"].point, hosts=4),
    "launch-long": Case("elastic-backward", ROWS["long"].point),
    "launch-half-long": Case("elastic-backward", Point(500, 0.2, 34_000_000, 8, 40)),
    "launch-near": Case("elastic-backward", Point(1000, 0.2, 34_000_000, 8)),
    "launch-slow-long": Case("elastic-backward", Point(200, 0.2, 8_500_000, 8, 40), hosts=4),
}
"""Further rows. The sockets of ``launch`` are encrypted; eight ranks keep two cores busy."""

TURN_SECONDS = 2.0
"""A turn lasts about so long, or ``--steps`` steps if these take longer."""


def package_of(version: str, scratch: Path) -> Path:
    """Return a folder that holds ``gossip_hvd``: the given folder, or a built copy of a commit."""
    if (Path(version) / "gossip_hvd").is_dir():
        return Path(version).resolve()
    command = ["git", "-C", str(ROOT), "archive", "--end-of-options", version]
    archive = subprocess.run(command, capture_output=True)
    if archive.returncode:
        raise ContenderError(f"{version!r} is neither a checkout nor a commit of gossip_hvd.")
    folder = Path(tempfile.mkdtemp(dir=scratch))
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
    if (folder / "setup.py").exists():
        build = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
        subprocess.run(build, cwd=folder, check=True)
    return folder


def measure(case: Case, folders: Sequence[Path], turns: int, steps: int) -> list[list[float]]:
    """Return the seconds of a step in each turn, for each version."""
    point, runner = case.point, RUNNERS[case.runner]
    run = point.run(runner, TURN_SECONDS, steps, turns)
    arguments = "--library", runner.library, "--runs", json.dumps([run])
    bench = Bench(case.hosts, case.ranks, None)
    entries = [
        (
            bench,
            Contender(
                str(folder),
                "curve",
                (*arguments, "--checkout", str(folder)),
                survives=runner.library == "elastic",
            ),
        )
        for folder in folders
    ]
    timeout = len(folders) * (300 + 10 * turns * (TURN_SECONDS + steps))
    round_trip = None if point.sites else point.round_trip or None
    results = in_turns(entries, timeout, [point.in_sites()] * len(folders), round_trip)
    return [
        [row["step"] for row in rows_of([(point, case.runner)], ranks, case.hosts)]
        for ranks in results
    ]


def main() -> None:
    """Measure the rows that are asked for, and print each as soon as it is known."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.curve.compare", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    add = parser.add_argument
    add("before", help="a commit, or the folder of a checkout")
    add("after", nargs="*", default=[str(ROOT)], help="one or more; by default this work tree")
    add("--rows", nargs="+", choices=[*ROWS, *ON_REQUEST], default=list(ROWS))
    add("--turns", type=int, default=4)
    add("--steps", type=int, default=4, help="of each turn, at least")
    asked = parser.parse_args()
    versions = [asked.before, *asked.after]
    with tempfile.TemporaryDirectory(prefix="compare-") as scratch:
        folders = [package_of(version, Path(scratch)) for version in versions]
        print("A step in ms (and over the first version's), ± half the range of the turns\n")
        print(f"| row | {' | '.join(versions)} |\n|---{'|--:' * len(versions)}|", flush=True)
        for name in asked.rows:
            before, *others = measure((ROWS | ON_REQUEST)[name], folders, asked.turns, asked.steps)
            cells = [f"{ms(after)} ({ratio(after, before, 3)})" for after in others]
            print(f"| {name} | {ms(before)} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    exit_on_sigterm()
    try:
        main()
    except (TestbedError, ContenderError) as error:
        sys.exit(f"compare: {error}")

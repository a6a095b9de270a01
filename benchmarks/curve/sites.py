"""Measures steps between sites that share uplinks, against Horovod, DDP and one host a site.

    python -m benchmarks.curve.sites                     # three rows: 17 minutes
    python -m benchmarks.curve.sites --rows 100@20/4+4

In each row all libraries are started at once, each on hosts of its own, and take turns; a turn is
one repeat of each of its runners. The baselines' hosts are ordered by site, and ours interleaved.
This needs root (see benchmarks/testbed), and for 8 + 8 hosts about 10 GB of memory.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace

from benchmarks.curve.points import OURS, RUNNERS, STEADY, Point, read_link
from benchmarks.curve.report import UPLINKS, Curve, Row, rows_of
from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench, ContenderError
from benchmarks.race.saving import add_save
from benchmarks.race.turns import in_turns
from benchmarks.testbed import TestbedError, exit_on_sigterm, site_sizes

ROWS = {"100@20/8+8": 1.5, "1000@80/3+5": 1.2, "200@2/3x3": 1.2}
"""Mbit/s and ms of the uplinks, the sites, and the seconds of sleep in a step."""

USUAL = (
    *("backward", "accurate", "decentralized"),
    *("horovod-tuned", "horovod-fp16-tuned", "ddp-4", "ddp-fp16"),
)

LAYERS = 8

Runs = list[tuple[Point, str]]


def main() -> None:
    """Measure row by row, print the tables, and save them if that is asked for."""
    asked = _parser().parse_args()
    rows: list[Row] = []
    for name in asked.rows:
        megabits, round_trip, sites = read_link(name)
        compute = asked.compute or ROWS.get(name, 1.2)
        point = Point(megabits, compute, round(asked.megabytes * 1e6), LAYERS, round_trip, sites)
        print(f"{name}, {compute} s of computation", flush=True)
        rows += _row(asked, point)
    print(*tables(Curve(rows)), sep="\n")
    if asked.save:
        asked.save.write({"rows": rows})


def _row(asked: argparse.Namespace, point: Point) -> Iterator[Row]:
    """Every repeat of every runner; ours also have the step of one host a site in that repeat."""
    jobs: dict[str, Runs] = {"alone": [(point.job, "alone")]}
    for name in asked.runners:
        jobs.setdefault(RUNNERS[name].library, []).append((point, name))
    sizes = site_sizes(point.sites)
    if "gossip" in jobs and max(sizes) > 1:
        single = replace(point, sites="+".join("1" * len(sizes)))
        jobs["single"] = [(single, name) for _, name in jobs["gossip"]]
    sites = [runs[0][0].in_sites(interleaved=key in OURS) for key, runs in jobs.items()]
    benches = [Bench(sum(its.sizes) if its else 2, 1, None) for its in sites]
    contenders = [_contender(asked, runs) for runs in jobs.values()]
    steps = sum(map(len, jobs.values())) * (STEADY + asked.repeats * (1 + asked.steps))
    timeout = 300 + 5 * steps * (point.compute + 2 * point.wire(32))
    results = in_turns(list(zip(benches, contenders, strict=True)), timeout, sites)
    rows = {
        key: list(rows_of(runs, ranks, bench.hosts))
        for (key, runs), ranks, bench in zip(jobs.items(), results, benches, strict=True)
    }
    if singles := rows.pop("single", None):
        for row, single_row in zip(rows["gossip"], singles, strict=True):
            row["single"] = single_row["step"]
    for row in (row for some in rows.values() for row in some):
        yield {**row, "cores": os.cpu_count()}


def _contender(asked: argparse.Namespace, runs: Runs) -> Contender:
    """One job for all runners of a library."""
    library = RUNNERS[runs[0][1]].library
    plain = [
        point.run(RUNNERS[name], 0.0, asked.steps, asked.repeats) | {"warm_up": _warm_up(n, name)}
        for n, (point, name) in enumerate(runs)
    ]
    arguments = ["--library", library, "--runs", json.dumps(plain)]
    return Contender(library, "curve", (*arguments, *["--alternate"] * (len(runs) > 1)))


def _warm_up(place: int, name: str) -> int:
    """A job's first runner warms up TCP; quantized gossip sends its first rounds in full."""
    options = RUNNERS[name].options
    gossips_quantized = "wire_dtype" in options or options.get("recipe") == "decentralized"
    return STEADY + 1 if gossips_quantized else 2 if place else STEADY


def tables(curve: Curve) -> Iterator[str]:
    """Lines of Markdown."""
    found = {
        "A step, ms ± half the range of the repeats (× its limit)": curve.table(),
        "A step, as a multiple of that with one host a site": curve.with_sites(
            lambda _, row: row["step"] / row["single"] if "single" in row else None
        ),
        "A step, as a multiple of the best baseline's in float32, or else fp16": curve.ratios(),
        UPLINKS: curve.uplinks(),
        "The part of all cores that the ranks use, polling included": curve.with_sites(
            lambda _, row: row["cpu"] * row["hosts"] / row["cores"] / row["step"]
        ),
    }
    for heading, lines in found.items():
        yield from ("", heading, "", *lines)


def _row_name(text: str) -> str:
    if not read_link(text)[2]:
        raise argparse.ArgumentTypeError(f"{text!r}: expected MBIT[@MS]/SITES, such as 200@20/3+5.")
    return text


def _trainers() -> Sequence[str]:
    libraries = ("gossip", "attach", "horovod", "ddp")
    return [n for n, r in RUNNERS.items() if r.library.startswith(libraries) and not r.operation]


def _parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(prog="python -m benchmarks.curve.sites", description=__doc__)
    made.formatter_class = argparse.RawDescriptionHelpFormatter
    add = made.add_argument
    rows = f"by default {' '.join(ROWS)}"
    add("--rows", type=_row_name, nargs="+", default=list(ROWS), metavar="MBIT@MS/SITES", help=rows)
    add("--runners", nargs="+", choices=_trainers(), default=USUAL)
    add("--compute", type=float, help="seconds of sleep in a step; by default 1.2 or the row's own")
    add("--megabytes", type=float, default=8.4, help="of the model in float32")
    add("--repeats", type=int, default=3)
    add("--steps", type=int, default=2, help="that are counted in each repeat")
    add_save(made, "curve.sites")
    return made


if __name__ == "__main__":
    exit_on_sigterm()
    try:
        main()
    except (TestbedError, ContenderError) as error:
        sys.exit(f"curve: {error}")

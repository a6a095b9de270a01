"""Measures the time of a step at several rates of the link, with default settings.

    python -m benchmarks.curve                      # three rates, three turns: five minutes
    python -m benchmarks.curve --against ../before  # gossip_hvd of another checkout too

In each turn every runner is measured once at every point. A step's time is the mean of the slowest
rank; under AWC one exchange is under way when the clock starts, and one when it stops. This needs
root (see benchmarks/testbed).
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator
from dataclasses import astuple, replace
from itertools import product
from pathlib import Path

from benchmarks.curve.points import RUNNERS, Point
from benchmarks.curve.report import BEFORE, Curve, Row
from benchmarks.race.__main__ import RESULTS, about
from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench, ContenderError, launch
from benchmarks.testbed import Testbed, TestbedError, exit_on_sigterm

FIGURES = {
    "cpu": "Processor time of a rank in a step, ms",
    "optimizer": "In optimizer.step(), ms",
    "step": "A step, ms ± half the range of the turns (× its limit)",
}


def main() -> None:
    """Measure, print the tables, and save them if that is asked for."""
    asked = _parser().parse_args()
    sizes = [round(1e6 * megabytes) for megabytes in asked.megabytes]
    points = [Point(*one) for one in product(asked.rates, asked.compute, sizes, asked.layers)]
    rows: list[Row] = []
    with Testbed(asked.hosts) as bed:
        for turn in range(asked.turns):
            print(f"turn {turn + 1} of {asked.turns}", flush=True)
            rows += _turn(bed, asked, points)
    curve = Curve(rows)
    for figure, heading in FIGURES.items():
        print("", heading, *curve.table(figure), sep="\n")
    if asked.save:
        saved = json.dumps({"about": about("curve"), "rows": rows})
        (RESULTS / f"{asked.save}.json").write_text(saved.replace("}, ", "},\n") + "\n")
    if asked.save and 2 < len(points) == len(asked.rates):
        job = f"{asked.megabytes[0]:g} MB of weights, {asked.compute[0]:g} s of computation"
        curve.draw(f"{asked.hosts} hosts, {job}", RESULTS / f"{asked.save}.png")


def _turn(bed: Testbed, asked: argparse.Namespace, points: list[Point]) -> Iterator[Row]:
    """One launch of each library."""
    jobs = dict.fromkeys(replace(point, megabits=0) for point in points)
    yield from _measured(bed, asked, [(job, "alone") for job in jobs])
    for library in dict.fromkeys(RUNNERS[name].library for name in asked.runners):
        runs = [(p, n) for p, n in product(points, asked.runners) if RUNNERS[n].library == library]
        yield from _measured(bed, asked, runs)
        if library == "gossip" and asked.against:
            for row in _measured(bed, asked, runs, "--checkout", f"{asked.against.resolve()}"):
                yield {**row, "runner": row["runner"] + BEFORE}


def _measured(
    bed: Testbed, asked: argparse.Namespace, runs: list[tuple[Point, str]], *more: str
) -> Iterator[Row]:
    """The figures of the slowest rank, for runs of one library."""
    library = RUNNERS[runs[0][1]].library
    plain = json.dumps([point.run(RUNNERS[name], asked.seconds) for point, name in runs])
    contender = Contender(library, library, "curve", ("--library", library, "--runs", plain, *more))
    limit = len(runs) * (120.0 + 10 * asked.seconds)
    ranks = launch(bed, Bench(asked.hosts, asked.ranks_per_host), contender, timeout=limit)
    for (point, name), *found in zip(runs, *(rank["results"] for rank in ranks), strict=True):
        slowest = max(found, key=lambda figures: figures["step"])
        rounded = {figure: round(seconds, 6) for figure, seconds in slowest.items()}
        yield {"point": astuple(point), "runner": name, **rounded}


def _parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(prog="python -m benchmarks.curve", description=__doc__)
    made.formatter_class = argparse.RawDescriptionHelpFormatter
    add = made.add_argument
    add("--rates", type=int, nargs="+", default=[0, 1000, 200], help="Mbit/s; 0 for no limit")
    add("--compute", type=float, nargs="+", default=[0.2], help="seconds of sleep in a step")
    add("--megabytes", type=float, nargs="+", default=[34.0], help="of the model in float32")
    add("--layers", type=int, nargs="+", default=[8], help="tensors of the model")
    usual = ["horovod", "ddp", "atc", "awc", "awc-8"]
    add("--runners", nargs="+", choices=list(RUNNERS)[1:], default=usual)
    add("--hosts", type=int, default=2)
    add("--ranks-per-host", type=int, default=1)
    add("--turns", type=int, default=3)
    add("--seconds", type=float, default=2.0, help="of each measurement; two steps at least")
    add("--against", type=Path, metavar="CHECKOUT", help="another version of gossip_hvd")
    add("--save", metavar="STEM", help="file name under benchmarks/results")
    return made


if __name__ == "__main__":
    exit_on_sigterm()
    try:
        main()
    except (TestbedError, ContenderError) as error:
        sys.exit(f"curve: {error}")

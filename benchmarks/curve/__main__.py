"""Measures the time of a step at several bandwidths and round trips, with default settings.

    python -m benchmarks.curve                      # five links, three turns: twelve minutes
    python -m benchmarks.curve --against ../before  # gossip_hvd of another checkout too
    python -m benchmarks.curve --rates 5000 --paired 4 --seconds 0.5  # for small differences

In each turn every runner is measured once at every point. A step's time is the mean of the slowest
rank; under AWC one exchange is under way when the clock starts, and one when it stops. With
--paired all runners are started at once and alternate every few steps, so that a drift of the
machine's speed meets all alike. This needs root (see benchmarks/testbed).
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from pathlib import Path

from benchmarks.curve.points import OURS, REAL_MODELS, RUNNERS, Point, read_link, tcp
from benchmarks.curve.report import BEFORE, UPLINKS, Curve, Row, rows_of
from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench, ContenderError, launch
from benchmarks.race.saving import add_save
from benchmarks.race.turns import in_turns
from benchmarks.testbed import Testbed, TestbedError, exit_on_sigterm

LINKS = ("0", "1000", "200", "1000@40", "500@20/2+2")

FIGURES = {
    "cpu": "Processor time of a rank in a step, ms",
    "optimizer": "In optimizer.step(), ms",
    "worst": "The longest step, the first ones included, ms (× the limit of a step)",
    "step": "A step, ms ± half the range of the turns (× its limit)",
}


def main() -> None:
    """Measure, print the tables, and save them if that is asked for."""
    asked = _parser().parse_args()
    flat_only = asked.one_far or asked.begin_with or asked.loss or asked.paired
    usual = [read_link(link) for link in LINKS if not (flat_only and "/" in link)]
    asked.rates = asked.rates or usual
    if asked.model:
        asked.megabytes, asked.compute = [REAL_MODELS[asked.model]], [0.0]
    sizes = [round(1e6 * megabytes) for megabytes in asked.megabytes]
    jobs = product(asked.rates, asked.compute, sizes, asked.layers)
    points = [Point(megabits, *job, trip, sites) for (megabits, trip, sites), *job in jobs]
    with_sites = any(point.sites for point in points)
    if with_sites and flat_only:
        sys.exit("curve: sites take no --one-far, --begin-with, --loss or --paired.")
    rows: list[Row] = []
    for hosts in asked.hosts:
        rows += _series(argparse.Namespace(**vars(asked) | {"hosts": hosts}), points)
    if asked.save:
        asked.save.write({"rows": rows})


def _series(asked: argparse.Namespace, points: list[Point]) -> list[Row]:
    """Measure with one number of hosts, and print the tables."""
    rows: list[Row] = []
    if asked.paired:
        rows += _paired(asked, points)
    else:
        for turn in range(asked.turns):
            print(f"{asked.hosts} hosts, turn {turn + 1} of {asked.turns}", flush=True)
            rows += _turn(asked, points)
    curve = Curve(rows)
    for figure, heading in FIGURES.items():
        print("", heading, *curve.table(figure), sep="\n")
    print("", "A step, as a multiple of the best baseline's", *curve.ratios(), sep="\n", flush=True)
    if any(point.sites for point in points):
        print("", UPLINKS, *curve.uplinks(), sep="\n")
    return rows


def _turn(asked: argparse.Namespace, points: list[Point]) -> Iterator[Row]:
    """One launch of each library for each round trip, and for each set of sites."""
    jobs = dict.fromkeys(point.job for point in points)
    if not asked.no_bounds:
        yield from _measured(asked, [(job, "alone") for job in jobs] * asked.repeats)
    for network in dict.fromkeys((point.round_trip, point.sites) for point in points):
        names = _with_bounds(asked)
        every = list(product((p for p in points if (p.round_trip, p.sites) == network), names))
        for library in dict.fromkeys(RUNNERS[name].library for name in names):
            runs = [(point, name) for point, name in every if RUNNERS[name].library == library]
            runs *= asked.repeats
            yield from _measured(asked, runs)
            if library in OURS and asked.against:
                for row in _measured(asked, runs, "--checkout", f"{asked.against.resolve()}"):
                    yield {**row, "runner": row["runner"] + BEFORE}


def _with_bounds(asked: argparse.Namespace) -> list[str]:
    """The runners, after bare TCP with the bits of each of ours."""
    ours = [RUNNERS[name] for name in asked.runners if RUNNERS[name].library in OURS]
    bounds = [tcp(runner.bits) for runner in ours if not (asked.model or asked.no_bounds)]
    return list(dict.fromkeys([*bounds, *asked.runners]))


def _paired(asked: argparse.Namespace, points: list[Point]) -> Iterator[Row]:
    """One launch of each runner; a turn is ``asked.paired`` blocks of steps of each."""
    if any(point.round_trip for point in points) or asked.against or asked.congestion:
        sys.exit("curve: --paired takes no round trip, --congestion or --against.")
    bench, blocks = Bench(asked.hosts, asked.ranks_per_host, None), asked.turns * asked.paired
    jobs = list(dict.fromkeys(replace(point, megabits=0) for point in points))
    every = [] if asked.no_bounds else [[(job, "alone") for job in jobs]]
    every += [[(point, name) for point in points] for name in _with_bounds(asked)]
    entries = [(bench, _contender(asked, runs, blocks)) for runs in every]
    limit = sum(map(len, every)) * blocks * (60.0 + 10 * asked.seconds + 10 * asked.steps)
    for runs, ranks in zip(every, in_turns(entries, limit), strict=True):
        yield from rows_of(runs, ranks, asked.hosts, asked.paired)


def _measured(
    asked: argparse.Namespace, runs: list[tuple[Point, str]], *more: str
) -> Iterator[Row]:
    """One launch, for runs of one library with one round trip."""
    library, round_trip = RUNNERS[runs[0][1]].library, runs[0][0].round_trip
    if library == "elastic" and len(runs) > 1:  # A fault-tolerant job has one optimizer.
        for run in runs:
            yield from _measured(asked, [run], *more)
        return
    limit = len(runs) * (120.0 + 10 * asked.hosts + 10 * asked.seconds + 10 * asked.steps)
    first = asked.begin_with[1] if asked.begin_with else round_trip
    distant = {"round_trip": first, "loss": asked.loss} if round_trip else {}
    sites = runs[0][0].in_sites()
    hosts, network = (sum(sites.sizes), {"sites": sites}) if sites else (asked.hosts, distant)
    with Testbed(hosts, congestion=asked.congestion, **network) as bed:
        for host in bed.hosts if asked.one_far and round_trip else ():
            bed.latency(host, round_trip * (host == bed.hosts[-1]))
        bench = Bench(hosts, asked.ranks_per_host)
        ranks = launch(bed, bench, _contender(asked, runs), more, limit)
    yield from rows_of(runs, ranks, hosts)


def _contender(
    asked: argparse.Namespace, runs: list[tuple[Point, str]], blocks: int = 1
) -> Contender:
    library = RUNNERS[runs[0][1]].library
    steps = asked.steps if library in OURS else asked.baseline_steps or asked.steps
    plain = [point.run(RUNNERS[name], asked.seconds, steps, blocks) for point, name in runs]
    arguments = ["--library", library, "--runs", json.dumps(plain)]
    if asked.model:
        arguments += ["--model", asked.model]
    if asked.begin_with and runs[0][0].round_trip:
        arguments += ["--begin-with", json.dumps(asked.begin_with[:2])]
    return Contender(library, "curve", (*arguments,), survives=library == "elastic")


def _parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(prog="python -m benchmarks.curve", description=__doc__)
    made.formatter_class = argparse.RawDescriptionHelpFormatter
    add = made.add_argument
    add(
        "--rates",
        type=read_link,
        nargs="+",
        metavar="MBIT[@MS][/SITES]",
        help="Mbit/s, 0 for no limit, and ms of a round trip; with sites, of their uplinks",
    )
    add("--loss", type=float, default=0.0, help="part of the packets, on links with a round trip")
    add("--congestion", help="TCP's congestion control, such as cubic; by default the system's")
    add("--one-far", action="store_true", help="only the last host has the round trip")
    add("--begin-with", type=read_link, metavar="MBIT[@MS]", help="the link until the clock starts")
    add("--compute", type=float, nargs="+", default=[0.2], help="seconds of sleep in a step")
    add("--megabytes", type=float, nargs="+", default=[34.0], help="of the model in float32")
    add("--layers", type=int, nargs="+", default=[8], help="tensors of the model")
    add("--model", choices=list(REAL_MODELS), help="compute with this model, in place of sleep")
    usual = ["horovod", "ddp", "backward", "atc", "awc", "awc-8"]
    add("--runners", nargs="+", choices=list(RUNNERS)[1:], default=usual)
    add("--hosts", type=int, nargs="+", default=[2])
    add("--no-bounds", action="store_true", help="measure no step alone and no bare TCP")
    add("--ranks-per-host", type=int, default=1)
    add("--turns", type=int, default=3)
    add("--repeats", type=int, default=1, help="of each measurement within a turn's launches")
    add("--paired", type=int, metavar="N", help="the runners alternate N times in each turn")
    add("--seconds", type=float, default=2.0, help="of each measurement")
    add("--steps", type=int, default=2, help="of each measurement, at least")
    add("--baseline-steps", type=int, help="the same for other libraries; by default --steps")
    add("--against", type=Path, metavar="CHECKOUT", help="another version of gossip_hvd")
    add_save(made, "curve")
    return made


if __name__ == "__main__":
    exit_on_sigterm()
    try:
        main()
    except (TestbedError, ContenderError) as error:
        sys.exit(f"curve: {error}")

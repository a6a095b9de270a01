"""Compares the step times that `gossip_hvd.costs` predicts with measured ones.

    python -m benchmarks.predictions                # measures 36 configurations: 15 minutes
    python -m benchmarks.predictions --recorded     # uses the races saved in benchmarks/results
    python -m benchmarks.predictions --throttled    # does `bench` find the link with half the rate?
    python -m benchmarks.predictions --sites        # uses the results of benchmarks.curve.sites

The first command runs `python -m gossip_hvd bench` on hosts of the testbed, which needs root (see
benchmarks/testbed), for each number of hosts and each rate. It saves results/predictions.json. The
link needs 1.4 s to send the model in float32, and a step computes for 1 s, as in the race. So with
float32 the link limits the step, and with 16 bits the computation does.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks.curve.points import RUNNERS, Point
from benchmarks.curve.report import Curve
from benchmarks.curve.sites import FILE, curve_of
from benchmarks.race.contenders import CONTENDERS, Contender
from benchmarks.testbed import NAME, NETWORK, Testbed, TestbedError, exit_on_sigterm, site_sizes
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.costs import Job, Speeds, Study, in_sites
from gossip_hvd.methods import method_of
from gossip_hvd.methods.choices import Choice
from gossip_hvd.units import bits_per_second

RESULTS = Path(__file__).parent / "results"
RACES = ("race", "race-8x1", "methods", "stragglers")
"""Files of saved races."""

CORES = 2
"""Processor cores of the machine on which these races ran."""

TRANSFER, COMPUTE = 1.4, 1.0
"""Seconds to send the model over the link, and seconds of computation in a step."""

ENGINE = ("timing", "wire_dtype", "segments", "staleness")
"""Options that do not belong to the method."""


@dataclass(frozen=True)
class Row:
    """Measured and predicted seconds of a step in one configuration."""

    name: str
    measured: float
    predicted: float

    @property
    def error(self) -> float:
        """The error of the prediction, divided by the measured time."""
        return self.predicted / self.measured - 1


def recorded() -> list[Row]:
    """The runs of our methods in the saved races whose costs the model can predict."""
    return [row for race in RACES for row in _rows(race)]


def _rows(race: str) -> Iterator[Row]:
    saved = json.loads((RESULTS / f"{race}.json").read_text())
    bench = saved["bench"]
    for kind in ("calm", "runs"):
        late = tuple(bench["late"]) if kind == "runs" else (0.0, 0.0)
        calm = saved["calm"] or saved["runs"]
        compute = _median(calm["alone"])
        for name, runs in saved[kind].items():
            contender = CONTENDERS[name]
            options = _options(contender)
            if contender.program != "gossip" or not contender.models or options.get("staleness"):
                continue
            segments = 1 if options.get("segments") == "one" else 8
            job = Job.of(
                bench["hosts"], bench["ranks"], bench["nbytes"], compute, segments, late=late
            )
            speeds = _speeds(job, saved["transfer"]["float32"])
            method = method_of(**{k: v for k, v in options.items() if k not in ENGINE})
            study, wire = Study(method, job), options.get("wire_dtype")
            # No computation hides the last exchange of a race.
            usual, last = (study.predict(speeds, t, wire).late for t in (options["timing"], "atc"))
            yield Row(
                f"{race}: {job.nodes} × {job.ranks}, {name}{', some late' * any(late)}",
                _median(runs),
                usual + (last - usual) / bench["steps"],
            )


def _options(contender: Contender) -> dict[str, Any]:
    """The options of a contender, as arguments of ``method_of``."""
    arguments = contender.arguments
    found: dict[str, Any] = (
        json.loads(arguments[arguments.index("--options") + 1]) if "--options" in arguments else {}
    )
    return {("named" if key == "method" else key): value for key, value in found.items()}


def _speeds(job: Job, transfer: float) -> Speeds:
    """The speeds of the measured link, and of processors that all ranks share."""
    default = Speeds(job.layout.nbytes / transfer)
    part = min(1.0, CORES / (job.nodes * job.ranks))
    return Speeds(default.bandwidth, default.latency, default.mixing * part, default.message / part)


def _median(runs: list[dict[str, Any]]) -> float:
    return statistics.median(run["seconds"] for run in runs)


def between_sites(curve: Curve) -> Iterator[Row]:
    """Our runners in the results of ``benchmarks.curve.sites``, as ``plan`` predicts them."""
    for point, found in curve.turns.items():
        for name in (name for name in found if RUNNERS[name].library == "gossip"):
            job, speeds = _in_sites(curve, point)
            choice = Choice(name, "", RUNNERS[name].options, "")
            step = Study(choice.method, job).predict(speeds, choice.timing, choice.wire_dtype)
            where = f"{point.megabits}@{point.round_trip:g}/{point.sites}"
            yield Row(f"{where}, {name}", curve.mean(point, name), step.seconds)


def _in_sites(curve: Curve, point: Point) -> tuple[Job, Speeds]:
    """From the uplinks' nominal values and the runner ``alone``; no step between sites is used.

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
    compute, largest = step + (slower - 1) * optimizer, EngineOptions().largest
    job = Job.of(sum(sizes), 1, point.nbytes, compute, point.layers, largest=largest)
    return in_sites(job, sizes, speeds), speeds


# On the testbed ---------------------------------------------------------------------------------


def bench(bed: Testbed, ranks: int, *arguments: str) -> dict[str, Any]:
    """Run `python -m gossip_hvd bench` on all hosts; returns its results."""
    root, own = Path(__file__).parents[1], Path(sys.executable).parent
    path = f"{own}{os.pathsep}{os.environ.get('PATH', os.defpath)}"
    env = {"PATH": path, "PYTHONPATH": f"{root}", "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory(prefix="predictions-") as folder:
        file = Path(folder, "bench.json")
        command = [
            *(*bed.mpirun(ranks), "-wdir", f"{root}"),
            *(sys.executable, "-m", "gossip_hvd", "bench", "--json", f"{file}", *arguments),
        ]
        bed.run(command, env=env, timeout=600, check=True)
        found: dict[str, Any] = json.loads(file.read_text())
        return found


def measured(bed: Testbed, ranks: int, rate: str, steps: int) -> Iterator[Row]:
    """Measure the main methods on hosts with links of this rate."""
    nbytes = bits_per_second(rate) / 8 * TRANSFER
    arguments = ("--model-mb", f"{nbytes / 1e6}", "--compute-ms", f"{COMPUTE * 1e3}")
    with bed:
        hosts = len(bed.hosts)
        found = bench(bed, ranks, *arguments, "--steps", f"{steps}")
    for one in found["steps"]:
        what = f"{one['method']}, {one['timing']}, {one['wire_dtype'] or 'float32'}"
        name = f"{hosts} × {ranks}, {rate}, {what}"
        yield Row(name, one["measured"], one["predicted"])


def throttled(bed: Testbed, rate: str) -> int:
    """Halve the rate of one host's link; returns 0 if `bench` reports this host and no other."""
    with bed:
        slow = bed.hosts[-1]
        bed.rate(slow, f"{bits_per_second(rate) / 2e6:g}mbit")
        found = bench(bed, 1, "--steps", "0")["slow"]
    print(f"{slow} has half of {rate}; bench reports: {found}")
    return 0 if len(found) == 1 and found[0].startswith(f"{slow} ") else 1


def table(rows: Sequence[Row]) -> Table:
    """One row for each configuration."""
    made = Table("configuration", title="Seconds of a step")
    for column in ("measured", "predicted", "error, %"):
        made.add_column(column, justify="right")
    for row in rows:
        error = f"{100 * row.error:+.1f}"
        made.add_row(row.name, f"{row.measured:.3f}", f"{row.predicted:.3f}", error)
    return made


def verdict(rows: Sequence[Row], limit: float) -> int:
    """Print the table; returns 1 if the error of a prediction is above the limit."""
    console = Console()
    console.print(table(rows))
    wrong = sum(abs(row.error) > limit for row in rows)
    console.print(f"{len(rows)} configurations, {wrong} of them wrong by more than {limit:.0%}")
    return int(wrong > 0)


def main() -> int:
    """Compare predictions with measurements; returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument(
        "--recorded", action="store_true", help="use the saved races, and measure nothing"
    )
    parser.add_argument(
        "--throttled", action="store_true", help="check that `bench` finds a slow link"
    )
    parser.add_argument(
        "--hosts", default="2x1,4x1,4x2", help="hosts x ranks of each host, … (default %(default)s)"
    )
    parser.add_argument(
        "--rates", default="200mbit,100mbit", help="rates of the links (default %(default)s)"
    )
    parser.add_argument(
        "--sites", type=Path, nargs="?", const=FILE, help="results of benchmarks.curve.sites"
    )
    parser.add_argument("--round-trip", type=float, help="milliseconds between two hosts")
    parser.add_argument("--steps", type=int, default=12, help="steps of each method")
    parser.add_argument("--name", default=NAME, help="prefix of the hosts' names")
    parser.add_argument("--network", type=int, default=NETWORK, help="addresses are 10.77.THIS.x")
    asked = parser.parse_args()
    if asked.sites:
        if not asked.sites.exists():
            parser.error(f"there is no {asked.sites}: run `python -m benchmarks.curve.sites`.")
        return verdict(list(between_sites(curve_of(json.loads(asked.sites.read_text())))), 0.2)
    made = partial(Testbed, name=asked.name, network=asked.network)
    stem = "predictions-latency" if asked.round_trip else "predictions"
    if asked.round_trip:
        made = partial(made, round_trip=asked.round_trip)
    rates = asked.rates.split(",")
    if asked.throttled:
        return throttled(made(4, rates[0]), rates[0])
    rows = recorded() if asked.recorded else []
    for size in () if asked.recorded else asked.hosts.split(","):
        hosts, ranks = map(int, size.split("x"))
        for rate in rates:
            rows += measured(made(hosts, rate), ranks, rate, asked.steps)
            plain = [asdict(row) | {"error": row.error} for row in rows]
            (RESULTS / f"{stem}.json").write_text(json.dumps(plain, indent=1) + "\n")
    return verdict(rows, 0.1)


if __name__ == "__main__":
    exit_on_sigterm()
    try:
        sys.exit(main())
    except TestbedError as error:
        sys.exit(f"predictions: {error}")

"""``bench``: how fast the cluster is on which it is launched."""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import sys
from pathlib import Path

from gossip_hvd.anywhere.rendezvous.launching.attended import Attended
from gossip_hvd.anywhere.rendezvous.launching.hosts import for_one_machine
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import require_agreement
from gossip_hvd.json_values import as_json
from gossip_hvd.methods.plan import plain_name
from gossip_hvd.quantities import counted, figure, in_words
from gossip_hvd.settings import PREFIX, refuse_unknown, setting
from gossip_hvd.tools.bare_job import bare_job, launched
from gossip_hvd.tools.commands.arguments import (
    PROCESSES,
    home_path,
    megabytes,
    milliseconds,
    refusal,
    require_at_most,
    require_memory,
    whole,
)
from gossip_hvd.tools.commands.tables import console, show
from gossip_hvd.tools.costs.measured import Measured
from gossip_hvd.tools.info.check import ENVIRONMENT
from gossip_hvd.tools.measure.bench import BenchOptions, BenchResults, measure
from gossip_hvd.tools.measure.team import Team
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.topology.sites import NONE

NAME = "bench"
HELP = "measure the links of this cluster and the steps of the main methods"
EXAMPLE = "horovodrun -np 8 -H a:4,b:4 python -m gossip_hvd bench --model-mb 350 --compute-ms 120"
PRINT = Path("-")

LONGEST = 600_000
"""Milliseconds of computation in a step."""

EXAMPLE_MODEL_MB, EXAMPLE_COMPUTE_MS = 500.0, 1000.0
"""The model in the printed ``plan`` command, if the user has named none."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    add = parser.add_argument
    add(
        "--model-mb",
        type=megabytes,
        help="megabytes of weights (default: 0.25 s on the link, at most 100)",
    )
    add(
        "--compute-ms",
        type=milliseconds,
        help="of a step without other machines (default: as long)",
    )
    add(
        "--steps",
        type=whole(0, 10_000),
        default=6,
        help="of each method; 0 for links only (default 6)",
    )
    add(
        "--ranks",
        type=whole(2, PROCESSES),
        default=4,
        help="on this machine, if no launcher starts them (default 4)",
    )
    add(
        "--json",
        type=home_path,
        nargs="?",
        const=PRINT,
        metavar="FILE",
        help="print JSON, or write it to FILE for `plan --measured FILE`",
    )


def run(given: argparse.Namespace) -> int:
    """Measure on all ranks, and print the results."""
    refuse_unknown()
    asked = _asked(given)
    if not (launched() or setting("MEET")):
        return _launch(given)
    with bare_job() as (world, cluster):
        # Machines that meet by address have a terminal and a disk each.
        reports = not (cluster.node_rank(world.rank) if setting("MEET") else world.rank)
        own = _problem(given, cluster) if reports else ""
        problem = max(world.allgather(own.encode(), "the arguments of bench")).decode()
        if not problem:
            require_agreement(world, "bench", {"the options": asked})
            team = Team(world, cluster, world.wire())
            report = measure(team, asked, _progress) if reports else measure(team, asked)
            if reports:
                _tell(report, asked, given.json)
    if problem and reports:
        raise ConfigError(f"bench: {problem}")
    return 2 if problem else 0


def _problem(given: argparse.Namespace, cluster: Cluster) -> str:
    """Why nothing should be measured; empty if nothing speaks against it."""
    if sum(map(len, cluster.nodes)) < 2:
        return "the launcher has started one rank. Start two or more, or run bench without it."
    if len(cluster.nodes) < 2:
        return (
            "there is one node, and so no link between nodes. Start ranks on several machines, or "
            f"set {PREFIX}NODE_SIZE=1 to let each rank be a node."
        )
    return _unwritable(given.json)


def _unwritable(file: Path | None) -> str:
    """Why the results cannot be written to this file; empty if they can, or are only printed."""
    return "" if file is None or file == PRINT else refusal(file)


def _asked(given: argparse.Namespace) -> BenchOptions:
    """What to measure."""
    compute = None if given.compute_ms is None else given.compute_ms / 1e3
    nbytes = None if given.model_mb is None else max(4, round(given.model_mb * 1e6))
    longest = round(given.compute_ms or 0)
    require_at_most(longest, LONGEST, "ms of computation", "Give a smaller --compute-ms.")
    if nbytes is not None and given.steps:  # Each rank has weights, and as much for messages.
        ranks = 1 if launched() or setting("MEET") else given.ranks
        require_memory(2 * ranks * nbytes, "bench", "Give a smaller --model-mb.")
    return BenchOptions(nbytes, compute, given.steps, find_sites=setting("SITES") != NONE)


def _launch(given: argparse.Namespace) -> int:
    """Run this command on ranks of this machine, each a node of its own."""
    mpirun = shutil.which("mpirun")
    if mpirun is None:
        raise ConfigError("bench: mpirun is not on PATH; activate the environment, or load MPI.")
    if problem := _unwritable(given.json):
        raise ConfigError(f"bench: {problem}")
    command = [mpirun, "--bind-to", "none", "-np", f"{given.ranks}", sys.executable]
    command += ["-m", "gossip_hvd", NAME, "--steps", f"{given.steps}"]
    for name, value in (("model-mb", given.model_mb), ("compute-ms", given.compute_ms)):
        command += [] if value is None else [f"--{name}", f"{value}"]
    if given.json is not None:
        command += ["--json", *([] if given.json == PRINT else [f"{given.json}"])]
    environment = ENVIRONMENT | for_one_machine(os.environ)
    environment[f"{PREFIX}NODE_SIZE"] = f"{setting('NODE_SIZE') or 1}"
    if sys.stdout.isatty():
        environment["COLUMNS"] = f"{shutil.get_terminal_size().columns}"
    with Attended(command, environment) as ranks:
        return ranks.process.wait()


def _progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)  # stdout may be JSON


def _tell(report: BenchResults, asked: BenchOptions, file: Path | None) -> None:
    if file == PRINT:
        print(as_json(report.plain(), indent=2), flush=True)
        return
    if file is not None:
        file.write_text(as_json(report.plain(), indent=2) + "\n", encoding="utf-8")
    _print_links(report)
    _print_steps(report)
    console().print(
        "To predict your training on these links, run this with your own numbers: --model-mb is 4 "
        "for each million parameters that you train, and --compute-ms is a step on one machine."
    )
    command = shlex.join(_plan_command(report.cluster, asked, file))
    console().print(command, style="bold", soft_wrap=True)
    for sentence in report.busy:
        console().print(f"Busy: {sentence}", style="bold red")


def _plan_command(cluster: Measured, asked: BenchOptions, file: Path | None) -> list[str]:
    """Return the ``plan`` command for the measured links; an example stands in for the model."""
    speeds = cluster.speeds
    if file is not None:
        links = ["--measured", f"{file}" if f"{file}"[0] not in "-~" else f"./{file}"]
    else:
        links = ["--nodes", f"{cluster.nodes}", "--local", f"{cluster.ranks}"]
        links += ["--bandwidth", f"{_rate((speeds.site or speeds).bandwidth)}MB/s"]
        if cluster.sites:
            links += ["--sites", ",".join(map(str, cluster.sites))]
            links += ["--uplink", f"{_rate(speeds.bandwidth)}MB/s"]
        links += ["--round-trip", f"{figure(2e3 * speeds.latency)}ms"]
    model_mb = EXAMPLE_MODEL_MB if asked.nbytes is None else asked.nbytes / 1e6
    compute_ms = EXAMPLE_COMPUTE_MS if asked.compute is None else asked.compute * 1e3
    model = ["--model-mb", figure(model_mb), "--compute-ms", figure(compute_ms)]
    return ["python", "-m", "gossip_hvd", "plan", *links, *model]


def _print_links(report: BenchResults) -> None:
    links, cluster = report.links, report.cluster
    nodes, kind = min(len(report.names), MOST), "site" if cluster.sites else "node"
    size = f"{counted(cluster.nodes, 'node')}, {counted(cluster.ranks, 'rank')} in the largest"
    if cluster.sites:
        size = f"{len(cluster.sites)} sites of {' + '.join(map(str, cluster.sites))} machines"
    show(
        f"{size}. MB/s from each {kind} (row) to each other, while all exchange in pairs and in "
        "both directions",
        ["from \\ to", *report.names[:nodes]],
        [
            [name, *("" if i == j else _rate(links.rates[i, j]) for j in range(nodes))]
            for i, name in enumerate(report.names[:nodes])
        ],
    )
    out = console()
    if len(report.names) > MOST:
        out.print(f"{len(report.names) - MOST} more {kind}s are in the JSON.")
    out.print(
        f"Latency between {kind}s: {in_words(links.latency)}. A round trip takes "
        f"{in_words(2 * links.latency)}, and {in_words(2 * links.farthest)} between the farthest."
    )
    if site := cluster.speeds.site:
        out.print(
            f"Inside a site: {_rate(site.bandwidth)} MB/s for the slowest machine, "
            f"{in_words(site.latency)}."
        )
    if links.inside is not None:
        (rate, latency), unit = links.inside, "machine" if site else "node"
        out.print(f"Inside a {unit}: {_rate(rate)} MB/s for each pair, {in_words(latency)}.")
    if report.one_host:
        out.print("All nodes are on one machine, so these are the rates of its memory.")
    elif len(report.names) > 2:
        out.print(f"A pair alone is {links.alone:.2f} times as fast as together with all others.")
    for sentence in report.slow:
        out.print(f"Slow: {sentence}", style="bold red")
    if report.by_bandwidth:
        out.print(
            "Simultaneous transfers between these sites slow each other down: they share an "
            "uplink. A job cannot find that by itself, so declare them:"
        )
    if report.sites:  # Not wrapped, so that it can be copied.
        out.print(f"{PREFIX}SITES={shlex.quote(report.sites)}", style="bold", soft_wrap=True)
    out.print()


MOST = 16
"""Nodes in the table of links; more do not fit into a line."""


def _print_steps(report: BenchResults) -> None:
    compute = report.job.compute
    if report.steps:
        show(
            f"A step: {figure(report.job.layout.nbytes / 1e6)} MB of weights, {in_words(compute)} "
            f"of computation. The link needs {in_words(report.transfer)} for one model.",
            ["method", "timing", "wire", "predicted, ms", "measured, ms", "error, %"],
            [
                [
                    found.method,
                    plain_name(found.timing),
                    found.wire_dtype or "as it is",
                    f"{found.seconds * 1e3:.1f}",
                    f"{seconds * 1e3:.1f}",
                    f"{(found.seconds / seconds - 1) * 100:+.0f}",
                ]
                for found, seconds in report.steps
            ],
            texts=3,
        )


def _rate(rate: float) -> str:
    return "–" if rate != rate else figure(rate / 1e6)

"""``info``: what to paste into a bug report: versions, builds, nodes, settings; a self-test."""

from __future__ import annotations

import argparse
import dataclasses
import time
from collections.abc import Iterator

from gossip_hvd.info.launch import nodes_of, this_machine
from gossip_hvd.json_values import as_json
from gossip_hvd.minimum_versions import too_old
from gossip_hvd.settings import refuse_unknown
from gossip_hvd.tools.bare_job import bare_job, launched
from gossip_hvd.tools.commands.arguments import PROCESSES, whole
from gossip_hvd.tools.info.check import Finding, check, summary
from gossip_hvd.tools.info.report import as_text as report_text
from gossip_hvd.tools.info.report import mpi_settings, report
from gossip_hvd.transport.mpi import wheel

NAME = "info"
HELP = "versions, how they were built, nodes, GPUs, settings; a self-test"
EXAMPLE = "python -m gossip_hvd info --check"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.add_argument("--check", action="store_true", help="also run a self-test on a few ranks")
    parser.add_argument(
        "--ranks", type=whole(2, PROCESSES), default=2, help="ranks of the self-test (default 2)"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(given: argparse.Namespace) -> int:
    """Print versions and settings, and the self-test's findings; 1 if one of them is a failure."""
    refuse_unknown()
    wheel.let_mpi4py_find_library()
    wheel.add_launchers_to_path()
    tuning = mpi_settings()
    if launched():
        with bare_job() as (world, cluster):
            nodes = nodes_of(world, cluster)
        if world.rank:
            return 0
    else:
        if given.check and not given.json:
            print("First what is installed, then the self-test, a line a test.", flush=True)
        nodes = this_machine()
    facts = report(nodes, tuning)
    if given.json:
        found = list(_findings(given.ranks)) if given.check else []
        facts["check"] = [dataclasses.asdict(one) for one in found]
        print(as_json(facts, indent=2))
    else:
        print(report_text(facts))
        found = _check_aloud(given.ranks) if given.check else []
    return int(any(one.verdict == "FAIL" for one in found))


def _findings(ranks: int) -> Iterator[Finding]:
    """Packages that are too old, then the self-test."""
    for name, words in too_old().items():
        yield Finding(f"version of {name}", "FAIL", words)
    yield from check(ranks)


def _check_aloud(ranks: int) -> list[Finding]:
    """Run the self-test, and print each result as it comes."""
    print(f"self-test on {ranks} ranks of this machine", flush=True)
    started, found = time.monotonic(), []
    for one in _findings(ranks):
        print(one, flush=True)
        found.append(one)
    print(summary(found, time.monotonic() - started))
    return found

"""``report``: a page, pictures and a trace of observed runs."""

from __future__ import annotations

import argparse
import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path

from gossip_hvd.tools.commands.arguments import home_path, whole
from gossip_hvd.tools.costs.measured import Measured
from gossip_hvd.tools.report.drawing import write_png
from gossip_hvd.tools.report.page import page
from gossip_hvd.tools.report.report import Report, charts
from gossip_hvd.tools.report.run import read_run
from gossip_hvd.tools.report.trace import write_trace

NAME = "report"
HELP = "show what observed runs spent their time on: a page, pictures, a trace"
EXAMPLE = "GOSSIP_HVD_OBSERVE=runs/a horovodrun …; python -m gossip_hvd report runs/a"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.add_argument(
        "runs",
        nargs="+",
        type=home_path,
        metavar="RUN",
        help="a folder that GOSSIP_HVD_OBSERVE or hvd.observe named; several are compared",
    )
    parser.add_argument(
        "--output", type=home_path, metavar="DIR", help="where to write (default: the first run)"
    )
    parser.add_argument(
        "--measured",
        type=home_path,
        metavar="FILE",
        help="of `bench --json FILE`: compare each run's bytes with the bandwidth there",
    )
    parser.add_argument(
        "--trace",
        type=whole(0, 10**9),
        default=1000,
        metavar="N",
        help="rounds that the trace shows, the last ones (default 1000; 0 for all)",
    )


def run(given: argparse.Namespace) -> int:
    """Write all files, and print their names."""
    folder: Path = given.output or given.runs[0]
    names = run_names(given.runs)
    runs = [
        replace(read_run(path), name=name) for path, name in zip(given.runs, names, strict=True)
    ]
    reports = [Report(run) for run in runs]
    if given.measured is not None:
        bandwidth = Measured.read(given.measured).speeds.bandwidth
        for report in reports:
            report.bandwidth = bandwidth
    folder.mkdir(parents=True, exist_ok=True)
    text, path = page(reports), folder / "report.html"
    path.write_text(text, encoding="utf-8")
    print(path)
    for report, name in zip(reports, file_names(names), strict=True):
        path = folder / ("trace.json" if len(reports) == 1 else f"{name}-trace.json")
        write_trace(report.run, path, given.trace)
        print(f"{path}  (open it in ui.perfetto.dev or chrome://tracing)")
    pictures(reports, folder)
    return 0


def run_names(folders: Sequence[Path]) -> list[str]:
    """The name of each folder, with those above it where several have the same name."""
    parts = [folder.resolve().parts for folder in folders]
    for depth in range(1, max(map(len, parts)) + 1):
        names = ["/".join(one[-depth:]) for one in parts]
        if len(set(names)) == len(names):
            break
    return names


def pictures(reports: Sequence[Report], folder: Path) -> None:
    """Write every chart of the page as a PNG file."""
    found = list(charts(reports))
    for name, (_, chart) in zip(file_names([name for name, _ in found]), found, strict=True):
        path = folder / f"{name}.png"
        write_png(chart, path)
        print(path)


LONGEST = 60
"""Letters of a file's name, each of up to 4 bytes; file systems accept 255 bytes."""


def file_names(names: Sequence[str]) -> list[str]:
    """A name for a file from each name, in any language; no two are equal."""
    found: list[str] = []
    for name in names:
        plain = re.sub(r"\W+", "-", name.lower())[-LONGEST:].strip("-") or "unnamed"
        places = (f"-{number}" * (number > 1) for number in count(1))
        found.append(next(plain + place for place in places if plain + place not in found))
    return found

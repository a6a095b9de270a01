"""A trace of one step with the default timing and with blocking: when does each chunk travel?

    python -m benchmarks.overlap [--rate 1gbit] [--compute 0.6] [--method crossover]

Trains a model of 34 MB on two hosts of the testbed (needs root), and draws the step of median
length to benchmarks/results/overlap.png. It also prints what ``report`` measures in both runs.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.race.contenders import Contender
from benchmarks.race.launch import ROOT, Bench, ContenderError, launch
from benchmarks.studies.pictures import COLOURS
from benchmarks.testbed import NAME, NETWORK, Testbed, TestbedError, exit_on_sigterm
from gossip_hvd.analysis.report.report import Report
from gossip_hvd.analysis.report.run import read_run
from gossip_hvd.failures.events import Event
from gossip_hvd.observe.account import ROUNDS
from gossip_hvd.observe.lines import path_of, read_lines

PICTURE = ROOT / "benchmarks" / "results" / "overlap.png"
TIMINGS = {"default": {}, "blocking": {"timing": "blocking"}}
PHASES = {
    "forward": "0.85",
    "backward": "0.6",
    "optimizer's step": COLOURS[2],
    "waiting and mixing": COLOURS[1],
}

Span = tuple[float, float]


@dataclass(frozen=True)
class Trace:
    """One step of the first host; times are seconds since its begin.

    Attributes:
        title: names the timing.
        phases: what the program did, as pairs of a name of ``PHASES`` and its span.
        transfers: of each chunk, from its first byte's send until the peer has its last.
    """

    title: str
    phases: list[tuple[str, Span]]
    transfers: list[Span]

    @property
    def seconds(self) -> float:
        """Of the step."""
        return max(end for _, (_, end) in self.phases)


def traced(title: str, ranks: list[dict[str, Any]], folder: Path) -> Trace:
    """The step of median length; the hosts of the testbed have one clock."""
    steps = sorted(ranks[0]["marks"], key=lambda marks: marks[3] - marks[0])
    begin, backward, update, end = steps[len(steps) // 2]
    phases = list(zip(PHASES, [(begin, backward), (backward, update), (update, end)], strict=False))
    zero = next(read_lines(path_of(folder, 0)))[1]["run"]
    for step in read_run(folder).ranks[0].main:
        rounds = [(zero + start, zero + stop) for what, start, stop in step.parts if what == ROUNDS]
        phases += [("waiting and mixing", span) for span in rounds if begin <= span[0] < end]
    own, peer = ([Event(*event) for event in rank["events"]] for rank in ranks)
    arrived = {(e.flight, e.stage, e.cell): e.time for e in peer if e.what == "received"}
    left: dict[tuple[int, int, int], float] = {}
    for e in own:
        if e.what == "send" and begin <= e.time < end:
            left.setdefault((e.flight, e.stage, e.cell), e.time)
    return Trace(
        title,
        [(name, (start - begin, stop - begin)) for name, (start, stop) in phases],
        [(start - begin, arrived[key] - begin) for key, start in left.items()],
    )


def draw(traces: list[Trace], title: str, path: Path) -> None:
    """One chart for each trace: the program above, and below it a row for each chunk."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, charts = pyplot.subplots(
        len(traces), figsize=(9, 5.6), sharex=True, layout="constrained"
    )
    shown = {}
    for axes, trace in zip(charts, traces, strict=True):
        for name, (start, stop) in trace.phases:
            shown[name] = axes.barh(0, stop - start, 0.8, start, color=PHASES[name])
        height = 2.4 / len(trace.transfers)
        for row, (start, stop) in enumerate(trace.transfers):
            place = 0.6 + (row + 0.5) * height
            bar = axes.barh(place, stop - start, 0.8 * height, start, color=COLOURS[0])
            shown["a chunk on its way"] = bar
        axes.axvline(dict(trace.phases)["backward"][1], color="0.4", linewidth=1, linestyle=":")
        axes.set_yticks([0, 1.8], ["program", "transfers"])
        axes.set_ylim(3.1, -0.5)
        axes.set_title(f"{trace.title}: {trace.seconds:.3f} s", loc="left")
        axes.spines[["top", "right"]].set_visible(False)
    charts[-1].set_xlabel("seconds since the step began")
    figure.suptitle(title)
    figure.legend(shown.values(), shown, loc="outside lower center", ncols=5, frameon=False)
    figure.savefig(path, dpi=130)
    pyplot.close(figure)


def main() -> None:
    """Run both timings, and draw them."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overlap", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--rate", default="1gbit")
    parser.add_argument("--compute", type=float, default=0.6, help="seconds of sleep in a step")
    parser.add_argument("--method", default="crossover")
    parser.add_argument("--save", type=Path, default=PICTURE, metavar="FILE")
    parser.add_argument("--name", default=NAME, help="prefix of the hosts' names")
    parser.add_argument("--network", type=int, default=NETWORK)
    asked = parser.parse_args()
    bench, traces = Bench(hosts=2, ranks=1, rate=asked.rate, compute=asked.compute, steps=5), []
    with Testbed(2, asked.rate, name=asked.name, network=asked.network) as bed:
        for name, options in TIMINGS.items():
            given = ("--options", json.dumps({"method": asked.method, **options}), "--events")
            with tempfile.TemporaryDirectory() as folder:
                contender = Contender(name, name, "gossip", given, {"GOSSIP_HVD_OBSERVE": folder})
                ranks = launch(bed, bench, contender, ("--momentum", "0.9"))
                report = Report(read_run(Path(folder)))
                title = f'timing="{report.facts["timing"]}"' + (" (default)" if not options else "")
                traces.append(traced(title, ranks, Path(folder)))
            measures = ", ".join(f"{what} {value:.3f}" for what, value in report.measured.items())
            print(f"{title}: median step {traces[-1].seconds:.3f} s; with warm-up: {measures}")
            print(f"  {report.pairs.rate[1, 0] / 1e6:.0f} MB/s. {next(report.sentences())[0]}")
    title = f"One step of {asked.method}: two hosts, {asked.rate}/s, {bench.nbytes / 1e6:g} MB"
    draw(traces, title, asked.save)
    print(f"saved {asked.save}")


if __name__ == "__main__":
    exit_on_sigterm()
    try:
        main()
    except (TestbedError, ContenderError) as error:
        sys.exit(f"overlap: {error}")

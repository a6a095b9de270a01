"""``simulate``: train many virtual nodes on this machine; see how good and how alike they get."""

from __future__ import annotations

import argparse
import itertools
import json
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from gossip_hvd import __version__
from gossip_hvd.adapter.effects import of_rounds
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.engine.flights.backward import why_it_blocks
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import METHODS, Method, method_of
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.methods.plan import BACKWARD, PAPERS, TIMINGS
from gossip_hvd.methods.recipes import RECIPES, take_recipe
from gossip_hvd.quantities import bits_per_second, chance_and_time, figure, in_words, seconds
from gossip_hvd.schedules import warm_up_and_decay
from gossip_hvd.settings import refuse_unknown, setting
from gossip_hvd.tools.commands import sites
from gossip_hvd.tools.commands.arguments import (
    SEGMENTS,
    amount,
    home_path,
    megabytes,
    milliseconds,
    new_file,
    require_at_most,
    require_memory,
    whole,
)
from gossip_hvd.tools.commands.problems import HIDDEN, PROBLEMS, choose
from gossip_hvd.tools.commands.tables import console, show
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.rounds import rounds_of
from gossip_hvd.tools.costs.speeds import Speeds
from gossip_hvd.tools.simulation.clock import Clock
from gossip_hvd.tools.simulation.curves import plot, require_matplotlib, write_csv, write_json
from gossip_hvd.tools.simulation.optimizers import OPTIMIZERS
from gossip_hvd.tools.simulation.problems.problem import layout_for
from gossip_hvd.tools.simulation.problems.sites import InSites
from gossip_hvd.tools.simulation.study import Point, SimulatedTraining
from gossip_hvd.tools.simulation.vector import VectorSimulation
from gossip_hvd.topology.nodes import Cluster

NAME = "simulate"
HELP = "train many virtual nodes on this machine, and print how good and how alike they get"
EXAMPLE = (
    "python -m gossip_hvd simulate --method crossover --nodes 64 --problem teacher --steps 500 "
    "--png curves.png"
)


NODES, PEERS = 20_000, 1024

TRANSFERS = 10_000_000
"""The most that all nodes may plan for one round of gossip."""

ROWS = 10
"""About so many points are printed."""

COLUMNS = (
    "step",
    "loss",
    "merged: loss",
    "accuracy",
    "replicas: accuracy",
    "Ξ",
    "sent, MB",
    "time",
)
NOTES = (
    "Loss: of training, on the nodes' own data. Merged: the mean model, on data for tests. "
    "Replicas: the mean of single nodes. Ξ: their distance from the mean model. Sent: by each "
    "node. Time: on the cluster that was asked for."
)

DECAYS: dict[str, Callable[[float], float]] = {
    "none": lambda done: 1.0,
    "linear": lambda done: 1 - done,
    "cosine": lambda done: 0.5 * (1 + math.cos(math.pi * done)),
    "crossover": lambda done: warm_up_and_decay(round(90_000 * done), 1000),
}
"""The factor of the learning rate by name, after this part of all steps."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    add = parser.add_argument_group("the job").add_argument
    add("--method", default=None, help=f"one of {', '.join(sorted(METHODS))}")
    add("--recipe", choices=sorted(RECIPES), help="a method and a wire, in place of --method")
    add(
        "--option",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="an option of the method, such as period=6, base=gossip or base.topology=ring; may be "
        "repeated",
    )
    add("--nodes", type=whole(most=NODES), help=f"virtual nodes (default 64, at most {NODES})")
    add("--sites", type=sites.site_sizes, help=f"{sites.HELP}; the method runs between sites")
    add(
        "--timing",
        choices=TIMINGS,
        help="when a round travels: during backward, after the step (blocking or atc, the "
        "default), or during the next step (delayed or awc, the default of --recipe sparse)",
    )
    add(
        "--staleness",
        type=whole(0),
        default=0,
        help="with delayed timing: how many steps late all exchanges are",
    )
    add("--wire-dtype", default=None, help="such as bfloat16 or int4; default: as the weights")
    add("--segments", default="blocks", help="blocks, one, or a number")
    add("--seed", type=int, default=None, help="of peers, data and first weights")
    add = parser.add_argument_group("what it learns").add_argument
    add("--problem", choices=sorted(PROBLEMS), default="quadratic", help="(default quadratic)")
    add("--steps", type=whole(most=10**9), default=500, help="of training (default 500)")
    add("--batch", type=whole(), help="samples of a node in a step (default 32)")
    add(
        "--alpha",
        type=amount(most=math.inf),
        help="Dirichlet: small for unlike nodes (default inf)",
    )
    add("--noise", type=amount(), help="quadratic: of gradients; teacher: wrong labels (default 0)")
    add("--spread", type=amount(), help="quadratic: distance of the nodes' optima (default 0.1)")
    add("--model", choices=(*HIDDEN, "cnn"), help="fashion: which network (default mlp)")
    add(
        "--data",
        type=home_path,
        metavar="DIR",
        help="fashion, text: take the files of this folder; by default those of Debian's package "
        "dataset-fashion-mnist, or Python's library",
    )
    add("--optimizer", choices=sorted(OPTIMIZERS), help="default: what suits the problem")
    add(
        "--betas",
        type=amount(most=0.99999),
        nargs=2,
        metavar=("B1", "B2"),
        help="of adam and adamw (default 0.9 0.999)",
    )
    add("--rate", type=amount(), help="the first learning rate")
    add("--clip", type=amount(), metavar="NORM", help="clip each node's gradient to this norm")
    add(
        "--lr-correction",
        action="store_true",
        help="multiply the rate by the factor by which gossip shortens the steps",
    )
    add(
        "--drift-correction",
        action="store_true",
        help="send delayed weights a step ahead, and share Adam's second moment",
    )
    add("--decay", choices=sorted(DECAYS), default="none", help="of the learning rate")
    add = parser.add_argument_group("the cluster, for modelled seconds").add_argument
    add("--compute-ms", type=milliseconds, default=100.0, help="a step without other machines")
    add("--bandwidth", default="10gbit", help="of a machine's link or a site's uplink")
    add("--latency", default="50us", help="between two machines or sites, such as 30us")
    add("--late", metavar="P,TIME", help="each node is late by TIME with probability P")
    add("--model-mb", type=megabytes, help="take the times of a model of this size")
    add = parser.add_argument_group("output").add_argument
    add("--every", type=whole(), metavar="STEPS", help="measure after so many steps")
    add("--json", type=new_file, metavar="FILE", help="write the options and all curves")
    add("--csv", type=new_file, metavar="FILE", help="write all curves")
    add("--png", type=new_file, metavar="FILE", help="draw all curves; needs matplotlib")


def run(given: argparse.Namespace) -> int:
    """Train, and write what was asked for; 1 if the training has diverged."""
    refuse_unknown()
    _complete(given)
    if given.png:
        require_matplotlib()
    study, points = _study(given), []
    for point in _shown(study.run(given.steps, given.every), given.steps):
        points.append(point)
        # Files are complete after every point, so a long run can be watched, or ended at any time.
        if given.json:
            write_json(points, _plain(given), given.json)
        if given.csv:
            write_csv(points, given.csv)
    nodes = f"{given.nodes} nodes" + (f" in {len(given.sites)} sites" if given.sites else "")
    title = f"{study.simulation.method}, {given.timing}, {nodes}, {given.problem}"
    _print(points, title)
    if given.lr_correction:
        console().print(f"In the end, --lr-correction multiplied the rate by {study.lr_factor:g}.")
    if given.png:
        plot(points, title, given.png)
    return int(not math.isfinite(points[-1].loss))


def _complete(given: argparse.Namespace) -> None:
    """Choose what the user has left out."""
    choose(given)
    if given.sites:
        given.sites = sites.machines_of(given.sites, given.nodes, 64)
        require_at_most(sum(given.sites), NODES, "nodes", "Give smaller --sites.")
    given.nodes = sum(given.sites) if given.sites else given.nodes or 64
    offer = PROBLEMS[given.problem]
    wire = {"recipe": given.recipe, "wire_dtype": given.wire_dtype, "timing": given.timing}
    given.method = take_recipe(given.method, wire)
    chosen = {
        "timing": wire["timing"] or "atc",
        "method": setting("METHOD") or "crossover",
        "wire_dtype": wire["wire_dtype"],
        "seed": setting("SEED"),
        "optimizer": offer.optimizer,
        "rate": offer.rate,
        "every": max(1, given.steps // 20),
    }
    for name, value in chosen.items():
        if getattr(given, name) is None:
            setattr(given, name, value)
    if given.seed < 0:
        raise ConfigError(f"seed {given.seed}: simulate expects 0 or more.")


def _study(given: argparse.Namespace) -> SimulatedTraining:
    if given.betas and given.optimizer == "sgd":
        raise ConfigError("--betas would change nothing for sgd: say --optimizer adam or adamw.")
    optimizer = OPTIMIZERS[given.optimizer](*given.betas or ())
    method = _method(given.method, dict(map(_option, given.option)))
    method = method.fitted(optimizer.name).with_momentum(optimizer.momentum)
    segments = given.segments
    if segments.isdecimal():
        segments = int(segments[:100])
        require_at_most(segments, SEGMENTS, "segments", "Give fewer --segments.")
    problem = PROBLEMS[given.problem].make(given)
    layout = layout_for(problem, segments)
    _require_size(given.nodes, method, layout, 1 + len(optimizer.slots))
    cluster = Cluster.grouped(given.nodes, 1)
    if given.sites:
        ends = itertools.pairwise(itertools.accumulate(given.sites, initial=0))
        cluster = cluster.in_sites(range(*pair) for pair in ends)
        plain = method.needs.replicated  # All other rounds weigh the sites.
        scales = [cluster.gradient_scale(n) if plain else 1.0 for n in range(len(given.sites))]
        problem = InSites(problem, given.sites, scales)
    drift = DriftCorrection.for_optimizer(optimizer.name, optimizer.momentum)
    simulation = VectorSimulation(
        cluster,
        method,
        layout,
        seed=given.seed,
        slots=optimizer.slots,
        timing=given.timing,
        staleness=given.staleness,
        wire_dtype=given.wire_dtype,
        clock=_clock(given, len(cluster.nodes), layout),
        clip=given.clip,
        drift_correction=given.drift_correction and drift,
    )
    if given.timing == BACKWARD and (why := why_it_blocks(method)):
        print(f"gossip_hvd: timing 'backward' acts as 'blocking': {why}.", file=sys.stderr)
    timing = PAPERS.get(given.timing, given.timing)
    options = EngineOptions(0, timing, given.staleness, given.wire_dtype)
    for sentence in of_rounds(method, options, segments, ["float32"]) if given.nodes > 1 else ():
        print(f"gossip_hvd: {sentence}", file=sys.stderr)
    decay = DECAYS[given.decay]
    return SimulatedTraining(
        simulation,
        problem,
        optimizer,
        lambda step: given.rate * decay(step / given.steps),
        lr_correction=given.lr_correction,
    )


def _require_size(nodes: int, method: Method, layout: Layout, slots: int) -> None:
    """Refuse a simulation whose arrays or plans this machine cannot hold."""
    copies, segments = slots + len(method.arrays) + len(method.replicas) + 1, len(layout.segments)
    require_memory(copies * nodes * layout.nbytes, f"{nodes} nodes", "Give fewer --nodes.")
    if nodes * nodes * segments > TRANSFERS:
        stages = (s for plan in rounds_of(method, nodes, 1) for s in plan.stages)
        peers = max((len(s.receives) for s in stages if s.rule == "mix"), default=0)
        what, remedy = "transfers in a round", "Give fewer --nodes, --segments or peers."
        require_at_most(nodes * segments * peers, TRANSFERS, what, remedy)


def _clock(given: argparse.Namespace, nodes: int, layout: Layout) -> Clock:
    """The cluster's time, for the simulated model or for one of another size."""
    late = (0.0, 0.0) if given.late is None else chance_and_time(given.late)
    job = Job(nodes, 1, layout, given.compute_ms / 1e3)
    if given.model_mb is not None:
        nbytes, segments = round(given.model_mb * 1e6), len(layout.segments)
        job = Job.of(nodes, 1, nbytes, job.compute, segments)
    speeds = Speeds.of_link(bits_per_second(given.bandwidth), seconds(given.latency))
    return Clock(job, speeds, wire_dtype=given.wire_dtype, seed=given.seed, late=late)


def _method(name: str | Method, options: dict[str, Any]) -> Method:
    """The method with its options; those that begin with ``base.`` are options of its base."""
    own = {name: value for name, value in options.items() if not name.startswith("base.")}
    of_base = {name[5:]: value for name, value in options.items() if name.startswith("base.")}
    if of_base:
        if "base" not in own:
            raise ConfigError(f"--option base.{next(iter(of_base))}: say --option base=NAME too.")
        own["base"] = _method(own["base"], of_base)
    peers = own.get("peers")
    for count in peers.values() if isinstance(peers, dict) else [peers]:
        if isinstance(count, int):
            require_at_most(count, PEERS, "peers", "For all nodes say topology=complete.")
    if isinstance(phases := own.get("phases"), dict):
        own["phases"] = {first: _phase(phase) for first, phase in phases.items()}
    if isinstance(name, Method) and own.keys() <= name.options().keys():
        return name.with_options(**own)
    return method_of(name, **own)


def _phase(phase: Any) -> Any:
    """A phase of a schedule is a name, or options such as ``{"method": "gasloc", "period": 5}``."""
    if not isinstance(phase, dict):
        return phase
    options = {str(name): value for name, value in phase.items()}
    if "method" not in options:
        raise ConfigError(f'--option phases: {json.dumps(phase):.50} lacks "method": NAME.')
    return _method(options.pop("method"), options)


def _option(text: str) -> tuple[str, Any]:
    """The name and the value of ``NAME=VALUE``; the value is read as JSON, if it is JSON."""
    name, found, value = text.partition("=")
    if not found:
        raise ConfigError(f"--option {text!r:.50}: expected NAME=VALUE, such as period=6.")
    try:
        return name, json.loads(value, object_hook=_by_round)
    except ValueError:
        return name, value


def _by_round(phases: dict[str, Any]) -> dict[int | str, Any]:
    """``{"0": 2, "100": 1}`` with rounds as numbers; JSON has only texts as keys."""
    return {int(key) if key.isdigit() else key: value for key, value in phases.items()}


def _plain(given: argparse.Namespace) -> dict[str, Any]:
    """All arguments as values for JSON, with what was chosen for those that were left out."""
    return {"version": __version__} | {
        name: str(value) if isinstance(value, Path | Method) or value == math.inf else value
        for name, value in vars(given).items()
        if name != "run"
    }


def _shown(steps: Iterable[Point | None], total: int) -> Iterator[Point]:
    """The points, with a bar that shows how far it is; they end where training diverges."""
    from rich.console import Console
    from rich.progress import Progress

    with Progress(console=Console(stderr=True)) as progress, np.errstate(all="ignore"):
        bar = progress.add_task("step 0", total=total)
        for point in steps:
            progress.advance(bar)
            if point is None:
                continue
            text = f"step {point.step}: loss {point.loss:.4g}, Ξ {point.disagreement:.3g}"
            progress.update(bar, description=text)
            yield point
            if not math.isfinite(point.loss):
                return


def _print(points: Sequence[Point], title: str) -> None:
    """A table of some points; files have all of them."""
    some = points[len(points) - 1 :: -max(1, len(points) // ROWS)][::-1]
    rows = [
        [
            f"{point.step}",
            f"{point.loss:.4g}",
            f"{point.merged_loss:.4g}",
            *("" if math.isnan(part) else f"{part:.2%}" for part in _accuracies(point)),
            f"{point.disagreement:.3g}",
            figure(point.sent / 1e6),
            in_words(point.seconds),
        ]
        for point in some
    ]
    show(title, COLUMNS, rows, texts=0, notes=NOTES)
    if not math.isnan((last := points[-1]).clipped):
        predicted = f", and {last.predicted:.0%} were predicted" if last.predicted else ""
        console().print(f"{last.clipped:.0%} of the steps were clipped{predicted}.")
    if not math.isfinite(points[-1].loss):
        console().print("Training has diverged: try a smaller --rate.", style="bold")


def _accuracies(point: Point) -> tuple[float, float]:
    return point.merged_accuracy, point.replica_accuracy

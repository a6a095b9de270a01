"""``plan``: what a step will cost with every method, before a job runs."""

from __future__ import annotations

import argparse
import dataclasses
import math
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

from gossip_hvd.adapter.options import WIRE_DTYPES, EngineOptions
from gossip_hvd.analysis.costs import Advice, Job, Measured, Prediction, Speeds, Study, recommend
from gossip_hvd.analysis.costs.advice import METHODS as BASELINES
from gossip_hvd.analysis.costs.advice import passed_over
from gossip_hvd.analysis.costs.job import NODES, RANKS, SAMPLE
from gossip_hvd.analysis.costs.one_machine import OneMachine
from gossip_hvd.analysis.costs.sites import in_sites
from gossip_hvd.analysis.costs.trainable import count_weights, read_shapes
from gossip_hvd.analysis.costs.unequal_machines import UnequalMachines
from gossip_hvd.analysis.costs.wires import BITS
from gossip_hvd.commands import peers, sites
from gossip_hvd.commands.arguments import (
    SEGMENTS,
    home_path,
    megabytes,
    milliseconds,
    require_at_most,
    whole,
)
from gossip_hvd.commands.tables import console, show
from gossip_hvd.engine.collector import collector_paused
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import METHODS, Method, Sparse, method_of
from gossip_hvd.methods.choices import NODE_LOSS, Choice
from gossip_hvd.methods.plan import plain_name
from gossip_hvd.quantities import (
    bits_per_second,
    chance_and_time,
    counted,
    figure,
    in_words,
    read_ratio,
    seconds,
)
from gossip_hvd.serialization.json_values import as_json
from gossip_hvd.settings import refuse_unknown

NAME = "plan"
HELP = "predict what a step costs with every method, recommend one, and compare with one machine"
EXAMPLE = (
    "python -m gossip_hvd plan --nodes 64 --local 8 --model-mb 350 --bandwidth 25gbit "
    "--latency 30us --compute-ms 120"
)
MB = 1e6

PAIRS = 2_000_000
"""The most nodes times segments: on a complete graph a node has so many transfers in a round."""

EXACT_OVERHEAD = 0.3
"""Exact gradients may do if they make a step at most so much longer than its computation."""

ROWS = 10
"""Of the table, without ``--all``."""

OF_LINKS = ("bandwidth", "latency", "round_trip", "pcie", "measured", "sites", "uplink")
OF_COSTS = (
    "model_mb",
    "weights",
    "lora_rank",
    "lora_targets",
    "compute_ms",
    "local",
    "late",
    "speeds",
    "batch_size",
    "framework",
    "equal_gradients",
    "node_loss",
    *OF_LINKS,
)
OF_PEERS = ("method", "nodes", "rounds", "segments", "seed")
"""In the first release ``plan`` had only these arguments, and did what ``peers`` does."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    add = parser.add_argument
    add("--nodes", type=whole(most=NODES), help=f"machines (default 4, at most {NODES})")
    add("--local", type=whole(most=RANKS), help="ranks of each machine (default 1)")
    add("--model-mb", type=megabytes, help="megabytes of weights, in float32 (required)")
    add("--weights", metavar="MODEL", help="count them instead: safetensors, or a name on the hub")
    add("--lora-rank", type=whole(), metavar="R", help="with --weights: only LoRA is trained")
    add("--lora-targets", metavar="A,B", help="such as q_proj,v_proj (default: all linear layers)")
    add("--compute-ms", type=milliseconds, help="a step without other machines (required)")
    add(
        "--speeds",
        type=_machine_speeds,
        metavar="A,B",
        help="of each machine, if they differ, such as 1,1/3; --compute-ms is the fastest one's",
    )
    add("--batch-size", type=whole(most=1 << 16), help="with --speeds: a rank's samples in a step")
    add("--bandwidth", help="of a machine's link, such as 25gbit (default 10gbit)")
    add("--sites", type=sites.site_sizes, help=f"{sites.HELP}; needs --uplink")
    add("--uplink", help="the bandwidth that the machines of a site share, such as 200mbit")
    delay = parser.add_mutually_exclusive_group().add_argument
    delay("--latency", help="one way between two machines or sites, such as 30us (default 50us)")
    delay("--round-trip", help="twice the latency, as ping prints it, such as 50ms")
    add("--pcie", help="between a rank's GPU and its host, such as 25GB/s (default: no GPUs)")
    add(
        "--segments",
        type=whole(most=SEGMENTS),
        help="of the model, each with its own peer (default 16)",
    )
    add(
        "--late",
        metavar="P,TIME",
        help="each machine is late by TIME with probability P, such as 0.05,100ms (default: 0.05, "
        "and the time of --compute-ms; the recommendation counts it only if it is given)",
    )
    add("--measured", type=home_path, metavar="FILE", help="take the cluster from `bench --json`")
    add(
        "--framework",
        choices=("pytorch", "keras"),
        help="only PyTorch, the default, overlaps with backward",
    )
    flag = partial(add, action="store_const", const=True)
    flag("--equal-gradients", help="the script needs the same gradient on all nodes")
    flag("--node-loss", help="training must go on if nodes are lost")
    add("--method", metavar="A,B", help="some methods only, such as crossover,gossip_pga")
    add("--json", action="store_true", help="print every combination as JSON")
    add("--all", action="store_true", help=f"print all rows, not only {ROWS}")
    earlier = parser.add_argument_group("deprecated: without a model, plan does what `peers` does")
    earlier.add_argument("--rounds", type=whole(), help="see peers")
    earlier.add_argument("--seed", type=int, help="see peers")


def _machine_speeds(text: str) -> tuple[float, ...]:
    try:
        return tuple(map(read_ratio, text.strip(" ,").split(",")))
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r:.50}: expected a positive number for each machine, such as 1,0.5 or 1,1/3"
        ) from None


def run(given: argparse.Namespace) -> int:
    """Print the predictions and a recommendation."""
    refuse_unknown()
    if not (given.json or given.all) and all(getattr(given, name) is None for name in OF_COSTS):
        return _as_peers(given)
    unequal, trainable = _unequal_machines(given), _trainable_weights(given)
    job, speeds = _asked(given)
    names = sorted(METHODS) if given.method is None else given.method.replace(" ", "").split(",")
    named = [Sparse() if name == Sparse.name else name for name in names]
    methods = {method.name: method for method in map(method_of, named)}
    backward = given.framework != "keras"
    with collector_paused():  # Plans are many small objects.
        # The column "late" has a default, but nobody should pay accuracy for assumed stragglers.
        stated = job if given.late is not None else dataclasses.replace(job, late=(0.0, 0.0))
        equal = bool(given.equal_gradients)
        advice = recommend(stated, speeds, equal_gradients=equal, backward=backward)
        name, method = _recommended(advice)
        if not given.json:
            methods |= {one: method_of(one) for one in BASELINES} | {name: method}
        found = [
            dataclasses.replace(one, method=label)
            for label, shown in methods.items()
            for one in _predictions(shown, job, speeds, backward=backward)
        ]
    if given.node_loss:
        launch = f" To go on without lost nodes, start the job with `{NODE_LOSS.text}`."
        advice = dataclasses.replace(advice, reason=advice.reason + launch)
    alone = _one_machine(job, advice, given.compute_ms / 1e3)
    if alone and unequal:
        alone = dataclasses.replace(alone, worth=unequal.divided.achieved)
    exact = trainable and _exact_gradients(trainable, job, speeds, backward=backward)
    if given.json:
        plain = _plain(job, speeds, found, advice, alone)
        plain |= {"exact_gradients": exact} if exact else {}
        print(as_json(plain | {"speeds": unequal and unequal.plain()}, indent=2))
    else:
        found.sort(key=lambda one: one.method)
        key = (name, advice.choice.timing, advice.choice.wire_dtype)
        row = next(one for one in found if (one.method, one.timing, one.wire_dtype) == key)
        advice = dataclasses.replace(advice, choice=row)
        _print(job, speeds, found, advice, whole_table=given.all or given.method is not None)
        if exact:
            console().print(f"\n{exact['reason']}", style="bold")
        if unequal is not None:
            console().print(f"\n{unequal.verdict}", style="bold")
        if alone is not None:
            console().print(f"\n{alone.verdict}", style="bold")
            console().print(alone.assumption)
    return 0


def _as_peers(given: argparse.Namespace) -> int:
    """Run a command line of the first release."""
    parser = argparse.ArgumentParser()
    peers.add_arguments(parser)
    parser.set_defaults(**{n: v for n in OF_PEERS if (v := getattr(given, n)) is not None})
    code = peers.run(parser.parse_args([]))
    print(
        "gossip_hvd: `plan` without a model is deprecated: `peers` prints this. For what a step "
        f"costs, give --model-mb and --compute-ms:\n{EXAMPLE}",
        file=sys.stderr,
    )
    return code


def _unequal_machines(given: argparse.Namespace) -> UnequalMachines | None:
    """The machines of --speeds, which also give their number; None if all are equally fast."""
    if given.speeds is None:
        if given.batch_size is not None:
            raise ConfigError("plan: --batch-size is expected only with --speeds, such as 1,1/3.")
        return None
    count = len(given.speeds)
    require_at_most(count, NODES, "speeds", "Give fewer.")
    machines = sum(given.sites) if len(given.sites or ()) > 1 else given.nodes or count
    if machines != count:
        raise ConfigError(
            f"plan: --speeds has {counted(count, 'number')}; expected one for each of {machines} "
            "machines."
        )
    given.nodes = given.nodes or count
    return UnequalMachines(given.speeds, given.batch_size) if len({*given.speeds}) > 1 else None


def _trainable_weights(given: argparse.Namespace) -> int | None:
    """Count the weights of --weights that are trained; they give the value of --model-mb."""
    if given.lora_targets is not None and given.lora_rank is None:
        raise ConfigError("plan: --lora-targets needs --lora-rank, such as --lora-rank 16.")
    if given.weights is None:
        if given.lora_rank is not None:
            raise ConfigError("plan: --lora-rank needs --weights, the model that LoRA adapts.")
        return None
    if given.model_mb is not None:
        raise ConfigError("plan: expected either --weights or --model-mb.")
    targets = set((given.lora_targets or "").replace(",", " ").split()) - {"all", "all-linear"}
    if not (count := count_weights(read_shapes(given.weights), given.lora_rank, sorted(targets))):
        raise ConfigError(f"plan: {given.weights} has no weights that would be trained.")
    given.model_mb = 4 * count / MB
    return count


def _exact_gradients(weights: int, job: Job, speeds: Speeds, *, backward: bool) -> dict[str, Any]:
    """Say whether so few weights are trained that all-reduce of float32 gradients may do."""
    rows = _predictions(method_of("allreduce"), job, speeds, backward=backward)
    step = min(one.seconds for one in rows if one.wire_dtype is None and one.timing != "awc")
    may_do = step <= (1 + EXACT_OVERHEAD) * job.compute
    verdict = (
        "So exact gradients may do: give run the option --method allreduce, or attach "
        'method="allreduce".'
        if may_do
        else "So exact gradients are slow on this link."
    )
    reason = (
        f"The model trains {weights:,} weights. With exact gradients a step takes {_ms(step)} ms, "
        f"of which {_ms(job.compute)} are computation. {verdict}"
    )
    return {"trainable_weights": weights, "seconds": step, "may_do": may_do, "reason": reason}


def _asked(given: argparse.Namespace) -> tuple[Job, Speeds]:
    """The job and the cluster; an argument beats what was measured."""
    if given.model_mb is None or given.compute_ms is None:
        raise ConfigError(f"plan: expected --model-mb and --compute-ms, as in: {EXAMPLE}")
    if given.rounds is not None or given.seed is not None:
        raise ConfigError("plan: --rounds and --seed are expected by `peers`, not with a model.")
    measured = None if given.measured is None else Measured.read(given.measured)
    known = measured or Measured(4, 1, Speeds.of_link(10e9))
    sizes = _sites(given, known)
    nodes, ranks = sum(sizes) or given.nodes or known.nodes, given.local or known.ranks
    speeds = _speeds(given, known.speeds, with_sites=bool(sizes))
    compute = given.compute_ms / 1e3
    late = chance_and_time(given.late) if given.late is not None else (0.05, compute)
    nbytes, segments = round(given.model_mb * MB), given.segments or 16
    require_at_most(nodes * segments, PAIRS, "nodes × segments", "Give fewer --segments.")
    largest = EngineOptions().largest
    pcie = None if given.pcie is None else bits_per_second(given.pcie) / 8
    job = Job.of(nodes, ranks, nbytes, compute, segments, late=late, largest=largest, pcie=pcie)
    if sizes:
        require_at_most(ranks * max(sizes), RANKS, "ranks in a site", "Give smaller --sites.")
    return in_sites(job, sizes, speeds) if sizes else job, speeds


def _sites(given: argparse.Namespace, known: Measured) -> tuple[int, ...]:
    """The machines of each site; other machines than were measured fill as many sites."""
    if given.sites:
        return sites.machines_of(given.sites, given.nodes, known.nodes)
    if known.sites and given.nodes not in (None, known.nodes):
        return sites.machines_of((len(known.sites),), given.nodes, known.nodes)
    return known.sites


def _speeds(given: argparse.Namespace, known: Speeds, *, with_sites: bool) -> Speeds:
    """With sites, --bandwidth is that inside a site, and the latency that between sites."""
    if given.uplink is not None and not with_sites:
        raise ConfigError("plan: --uplink needs --sites, the machines behind each, such as 4,4.")
    if with_sites and given.uplink is None and known.site is None:
        raise ConfigError(
            "plan: --sites needs --uplink, such as --uplink 200mbit --round-trip 20ms; "
            "--bandwidth is that of a machine's link inside its site."
        )
    found = _with_bandwidth(known.site or known, given.bandwidth)
    if with_sites:
        found = dataclasses.replace(_with_bandwidth(known, given.uplink), site=found)
    if given.latency is not None:
        found = dataclasses.replace(found, latency=seconds(given.latency))
    if given.round_trip is not None:
        found = dataclasses.replace(found, latency=seconds(given.round_trip) / 2)
    return found


def _with_bandwidth(speeds: Speeds, text: str | None) -> Speeds:
    if text is None:
        return speeds
    return dataclasses.replace(speeds, bandwidth=Speeds.of_link(bits_per_second(text)).bandwidth)


def _predictions(method: Method, job: Job, speeds: Speeds, *, backward: bool) -> list[Prediction]:
    study = Study(method, job)
    timings = study.all_timings if backward else study.timings
    return [study.predict(speeds, timing, wire) for timing in timings for wire in WIRE_DTYPES]


def _chosen_row(advice: Advice) -> Choice:
    return next(row for row, step in advice.rows if step is advice.choice)


def _one_machine(job: Job, advice: Advice, compute: float) -> OneMachine | None:
    """The recommended run against one machine; with sites ``job.compute`` is not one machine's."""
    machines, steps = sum(job.sites) or job.nodes, _chosen_row(advice).steps_on(job.nodes)
    return OneMachine(machines, compute, advice.choice.late, steps) if machines > 1 else None


def _recommended(advice: Advice) -> tuple[str, Method]:
    """The recommended method and its name; with options of its own it has that of its row."""
    row = _chosen_row(advice)
    method = row.method
    plain = method.name in METHODS and method == method_of(method.name)
    return method.name if plain else row.name, method


def _plain(
    job: Job, speeds: Speeds, found: Sequence[Prediction], advice: Advice, alone: OneMachine | None
) -> dict[str, Any]:
    """Everything as values for JSON, in bytes and seconds; infinite rounds mean never."""
    return {
        "cluster": Measured(sum(job.sites) or job.nodes, job.local, speeds, job.sites).plain(),
        "model_bytes": job.layout.nbytes,
        "compute": job.compute,
        "late": job.late,
        "pcie": job.pcie,
        "predictions": [dataclasses.asdict(one) for one in found],
        "advice": {"arguments": advice.arguments, "reason": advice.reason},
        "one_machine": alone
        and {
            "is_faster": alone.is_faster,
            "speedup": alone.speedup,
            "best_speedup": alone.best_speedup,
            "steps_alone": alone.steps_alone,
            "steps": alone.steps,
            "reason": f"{alone.verdict} {alone.assumption}",
        },
        "choices": [
            {
                "arguments": row.text,
                "seconds": one.seconds,
                "late": one.late,
                "steps": row.steps_on(job.nodes),
                "accuracy": row.accuracy,
            }
            for row, one in advice.rows
        ],
    }


def _print(
    job: Job, speeds: Speeds, found: Sequence[Prediction], advice: Advice, *, whole_table: bool
) -> None:
    """A row for each method and timing, on the recommended wire; the shortest step first."""
    (chance, delay), choice = job.late, advice.choice
    ranked = sorted(
        (one for one in found if one.wire_dtype == choice.wire_dtype),
        key=lambda one: (float(_ms(one.late)), one is not choice),
    )
    shown = ranked if whole_table else _first(ranked, choice)
    others = [wire for wire in (None, *_narrower()) if wire != choice.wire_dtype]
    late = {(one.method, one.timing, one.wire_dtype): one.late for one in found}
    rows = [
        [*_cells(one, choice), *(_ms(late[one.method, one.timing, wire]) for wire in others)]
        for one in shown
    ]
    show(
        f"{_cluster(job)} {figure(speeds.bandwidth / 1e6)} MB/s and {in_words(speeds.latency)} "
        f"one way; {figure(job.layout.nbytes / MB)} MB of weights, {_ms(job.compute)} ms of "
        f"computation; gossip in {choice.wire_dtype or 'float32'}",
        [*COLUMNS, *(f"{wire or 'float32'}\nms" for wire in others)],
        rows,
        texts=2,
        notes=(
            f"late: a step if each node is late by {in_words(delay)} in {chance:.3g} of its steps; "
            "rows are sorted by it. "
            "gap: 1 minus the factor by which a round shrinks the distance between nodes. halved "
            "after: so many rounds. MB and messages: what a node sends in a step. memory: of a "
            "rank. The last columns are the same as late, with other values on the wire."
        ),
    )
    out = console()
    if speeds.site is not None:
        out.print(
            "Each site is one node, and its uplink carries the MB of the table. Inside a site: "
            f"{figure(speeds.site.bandwidth / 1e6)} MB/s and {in_words(speeds.site.latency)}; the "
            "computation includes the wait for its average of gradients."
        )
    if job.pcie is not None:
        out.print(
            f"With copies from and to GPUs at {job.pcie / 1e9:.3g} GB/s, which were counted, not "
            "measured. Memory is that of the host, pinned in powers of two."
        )
    if len(job.layout.segments) > SAMPLE and job.nodes > 2:
        out.print(f"A node waits for the peers of {SAMPLE} segments here; with more, for longer.")
    if len(shown) < len(ranked):
        out.print(f"--all shows {counted(len(ranked) - len(shown), 'more row')}.")
    out.print(f"\nRecommended: {advice.arguments} (the row with *)", style="bold")
    out.print(advice.reason)
    times = [f"{row.text}: {_ms(one.late)}" for row, one in advice.rows]
    out.print(f"The choices for this job, in ms: {'; '.join(times)}.")
    for reason, names in passed_over(choice, shown[: shown.index(choice)]).items():
        out.print(f"Not {', '.join(names)}: {reason}.")


def _cluster(job: Job) -> str:
    ranks = counted(job.local, "rank")
    if not job.sites:
        return f"{counted(job.nodes, 'node')} of {ranks},"
    sizes = " + ".join(map(str, job.sites)) if len(set(job.sites)) > 1 else job.sites[0]
    return f"{job.nodes} sites of {sizes} machines with {ranks} each, uplinks of"


def _first(ranked: Sequence[Prediction], choice: Prediction) -> list[Prediction]:
    """The first rows; the choice and all-reduce, with which it is compared, are among them."""
    exact = next(one for one in ranked if one.method == BASELINES[0])
    kept = sorted(ranked, key=lambda one: one is not choice and one is not exact)[:ROWS]
    return [one for one in ranked if one in kept]


COLUMNS = (
    "method",
    "timing",
    "sent\nMB",
    "mes-\nsages",
    "step\nms",
    "waits\nms",
    "late\nms",
    "memory\nMB",
    "gap",
    "halved\nafter",
)


def _cells(one: Prediction, choice: Prediction) -> list[str]:
    halved = one.agreement.halved
    return [
        one.method,
        plain_name(one.timing) + " *" * (one is choice),
        figure(one.sent / MB),
        figure(one.messages, 2),
        _ms(one.seconds),
        _ms(one.waiting),
        _ms(one.late),
        figure(one.memory / MB),
        f"{one.agreement.gap:.2g}",
        "never" if halved == math.inf else f"{halved:.0f}",
    ]


def _ms(seconds: float) -> str:
    return figure(seconds * 1e3)


def _narrower() -> list[str]:
    """One wire dtype for each number of bits."""
    return list({BITS[wire]: wire for wire in reversed(WIRE_DTYPES) if wire}.values())

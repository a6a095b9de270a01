"""``plan``: whether several machines pay and what to type, before a job runs."""

from __future__ import annotations

import argparse
import dataclasses
import math
from collections.abc import Mapping
from functools import partial
from typing import Any

from gossip_hvd.adapter.options import WIRE_DTYPES, EngineOptions
from gossip_hvd.auto.choices import NODE_LOSS
from gossip_hvd.auto.steps_needed import OptimizerKind
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.collector import collector_paused
from gossip_hvd.json_values import as_json
from gossip_hvd.methods import METHODS, Method, Sparse, method_of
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
from gossip_hvd.settings import refuse_unknown
from gossip_hvd.tools.commands import sites
from gossip_hvd.tools.commands.arguments import (
    SEGMENTS,
    home_path,
    megabytes,
    milliseconds,
    require_at_most,
    whole,
)
from gossip_hvd.tools.commands.plan_verdict import Verdict
from gossip_hvd.tools.commands.tables import console, show
from gossip_hvd.tools.costs.advice import METHODS as BASELINES
from gossip_hvd.tools.costs.advice import passed_over
from gossip_hvd.tools.costs.job import NODES, RANKS, SAMPLE, Job
from gossip_hvd.tools.costs.measured import Measured
from gossip_hvd.tools.costs.prediction import Prediction, Study
from gossip_hvd.tools.costs.speeds import Speeds
from gossip_hvd.tools.costs.trainable import count_weights, read_shapes
from gossip_hvd.tools.costs.unequal_machines import LARGEST_BATCH, UnequalMachines
from gossip_hvd.tools.costs.verdict import Situation
from gossip_hvd.tools.costs.wires import BITS

NAME = "plan"
HELP = "say whether several machines are faster than one, and what to type"
EXAMPLE = (
    "gossip_hvd plan --machines 2 --model-mb 500 --compute-ms 2000 --bandwidth 100mbit "
    "--round-trip 40ms"
)
MB = 1e6

PAIRS = 2_000_000
"""The most nodes times segments: on a complete graph a node has so many transfers in a round."""

EXACT_OVERHEAD = 0.3
"""Exact gradients may do if they make a step at most so much longer than its computation."""

PCIE = "12GB/s"
"""Between a GPU and its host, unless the user says otherwise: PCIe 3.0 with 16 lanes."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    add = parser.add_argument
    count = parser.add_mutually_exclusive_group().add_argument
    count("--machines", type=whole(most=NODES), help="how many train together (default 4)")
    count("--nodes", type=whole(most=NODES), help="the same as --machines")
    add("--local", type=whole(most=RANKS), help="GPUs or processes of each machine (default 1)")
    add("--device", choices=("gpu", "cpu"), type=str.lower, help="what trains (default gpu)")
    add("--model-mb", type=megabytes, help="4 for each million trained weights (required)")
    add("--weights", metavar="MODEL", help="count them instead: safetensors, or a name on the hub")
    add("--lora-rank", type=whole(), metavar="R", help="with --weights: only LoRA is trained")
    add("--lora-targets", metavar="A,B", help="such as q_proj,v_proj (default: all linear layers)")
    add("--compute-ms", type=milliseconds, help="an optimizer step on one machine (required)")
    add(
        "--speeds",
        type=_machine_speeds,
        metavar="A,B",
        help="of each machine, if they differ, such as 1,1/3; --compute-ms is the fastest one's",
    )
    add("--batch-size", type=whole(most=LARGEST_BATCH), help="with --speeds: a GPU's in a step")
    add("--bandwidth", help="of a machine's link, such as 25gbit (default 10gbit)")
    add("--sites", type=sites.site_sizes, help=f"{sites.HELP}; needs --uplink")
    add("--uplink", help="the bandwidth that the machines of a site share, such as 200mbit")
    delay = parser.add_mutually_exclusive_group().add_argument
    delay("--latency", help="one way between two machines or sites, such as 30us (default 50us)")
    delay("--round-trip", help="twice the latency, as ping prints it, such as 50ms")
    add("--pcie", help=f"the bandwidth between a GPU and its host (default {PCIE})")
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
        help="of the program; by default PyTorch",
    )
    add(
        "--optimizer",
        choices=[kind.value for kind in OptimizerKind],
        help="sgd (the default), adaptive such as Adam, or corrected: adaptive with lr_correction",
    )
    flag = partial(add, action="store_const", const=True)
    flag("--equal-gradients", help="the script needs the same gradient on all nodes")
    flag("--node-loss", help="training must go on if nodes are lost")
    add("--method", metavar="A,B", help="add a table of these, such as crossover,gossip_pga")
    add("--json", action="store_true", help="print every combination as JSON")
    add("--all", action="store_true", help="add a table of every method and timing")


def _machine_speeds(text: str) -> tuple[float, ...]:
    try:
        return tuple(map(read_ratio, text.strip(" ,").split(",")))
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r:.50}: expected a positive number for each machine, such as 1,0.5 or 1,1/3"
        ) from None


def run(given: argparse.Namespace) -> int:
    """Print the verdict, and on request the predictions of all methods."""
    refuse_unknown()
    given.nodes = given.machines or given.nodes
    unequal = _unequal_machines(given)
    trainable = _trainable_weights(given)
    situation = _situation(given, unequal)
    verdict = Verdict(situation, _defaults(given), trainable, bool(given.node_loss))
    methods = _methods(given.method)
    with collector_paused():  # Plans are many small objects.
        if given.json:
            print(as_json(_plain(verdict, methods, _with_stragglers(situation, given)), indent=2))
            return 0
        verdict.print()
        if given.all or given.method is not None:
            _print_table(situation, methods, _with_stragglers(situation, given))
    return 0


def _methods(names: str | None) -> dict[str, Method]:
    """The methods of --method, by name; by default all."""
    listed = sorted(METHODS) if names is None else names.replace(" ", "").split(",")
    named = [Sparse() if name == Sparse.name else name for name in listed]
    return {method.name: method for method in map(method_of, named)}


def _with_stragglers(situation: Situation, given: argparse.Namespace) -> Job:
    """The job of the column "late". It has a default, for which nobody should pay accuracy."""
    if given.late is not None:
        return situation.job
    late = dataclasses.replace(situation.flat, late=(0.05, situation.flat.compute))
    return dataclasses.replace(situation, flat=late).job


def _defaults(given: argparse.Namespace) -> list[str]:
    """The options that decide the verdict and were left out, each with the value taken."""
    if given.measured is not None:
        return []
    found = []
    if given.nodes is None and not given.sites:
        found.append("--machines (4)")
    if given.bandwidth is None:
        found.append("--bandwidth (10gbit)")
    if given.latency is None and given.round_trip is None:
        found.append("--round-trip (0.1ms)")
    return found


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


def _exact_gradients(weights: int, job: Job, speeds: Speeds) -> dict[str, Any]:
    """Say whether so few weights are trained that all-reduce of float32 gradients may do."""
    rows = _predictions(method_of("allreduce"), job, speeds)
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


def _situation(given: argparse.Namespace, unequal: UnequalMachines | None) -> Situation:
    """The job and the cluster; an argument beats what was measured."""
    if given.model_mb is None or given.compute_ms is None:
        raise ConfigError(f"plan: expected --model-mb and --compute-ms, as in: {EXAMPLE}")
    measured = None if given.measured is None else Measured.read(given.measured)
    known = measured or Measured(4, 1, Speeds.of_link(10e9))
    sizes = _sites(given, known)
    nodes = sum(sizes) or given.nodes or known.nodes
    ranks = given.local or known.ranks
    speeds = _speeds(given, known.speeds, with_sites=bool(sizes))
    segments = given.segments or 16
    require_at_most(nodes * segments, PAIRS, "nodes × segments", "Give fewer --segments.")
    job = Job.of(
        nodes,
        ranks,
        round(given.model_mb * MB),
        given.compute_ms / 1e3,
        segments,
        late=(0.0, 0.0) if given.late is None else chance_and_time(given.late),
        largest=EngineOptions().largest,
        pcie=_pcie(given),
    )
    if sizes:
        require_at_most(ranks * max(sizes), RANKS, "ranks in a site", "Give smaller --sites.")
    keras = given.framework == "keras"
    equal, optimizer = bool(given.equal_gradients), OptimizerKind(given.optimizer or "sgd")
    return Situation(job, speeds, sizes, keras, equal, unequal, optimizer=optimizer)


def _pcie(given: argparse.Namespace) -> float | None:
    """Bytes a second between a GPU and its host; None without GPUs."""
    if given.device != "cpu":
        return bits_per_second(PCIE if given.pcie is None else given.pcie) / 8
    if given.pcie is not None:
        raise ConfigError("plan: --pcie is expected only with GPUs, not with --device cpu.")
    return None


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


def _predictions(method: Method, job: Job, speeds: Speeds) -> list[Prediction]:
    study = Study(method, job)
    timings = study.all_timings
    return [study.predict(speeds, timing, wire) for timing in timings for wire in WIRE_DTYPES]


def _all_predictions(
    situation: Situation, methods: Mapping[str, Method], job: Job
) -> list[Prediction]:
    """Every timing and wire dtype of these methods, each under its name in ``methods``."""
    return [
        dataclasses.replace(one, method=name)
        for name, method in methods.items()
        for one in _predictions(method, job, situation.speeds)
    ]


def _plain(verdict: Verdict, methods: Mapping[str, Method], job: Job) -> dict[str, Any]:
    """Everything as values for JSON, in bytes and seconds; infinite rounds mean never.

    All but "verdict" is about a job in which each machine keeps its batch.
    """
    situation = verdict.situation
    advice = situation.advice
    reason = advice.reason
    if verdict.node_loss:
        reason += f" To go on without lost nodes, start the job with `{NODE_LOSS.text}`."
    found = _all_predictions(situation, methods, job)
    plain = {
        "verdict": verdict.plain(),
        "cluster": Measured(situation.flat.nodes, job.local, situation.speeds, job.sites).plain(),
        "model_bytes": job.layout.nbytes,
        "compute": job.compute,
        "late": job.late,
        "pcie": job.pcie,
        "predictions": [dataclasses.asdict(one) for one in found],
        "advice": {"arguments": advice.arguments, "reason": reason},
        "one_machine": None,
        "choices": [
            {
                "arguments": row.text,
                "seconds": one.seconds,
                "late": one.late,
                "steps": row.steps_on(job.nodes, situation.optimizer),
                "accuracy": row.accuracy,
            }
            for row, one in advice.rows
        ],
        "speeds": situation.unequal and situation.unequal.plain(),
    }
    if situation.flat.nodes > 1:
        plain["one_machine"] = situation.one_machine(advice.row, advice.choice).plain()
    if verdict.trainable:
        plain["exact_gradients"] = _exact_gradients(verdict.trainable, job, situation.speeds)
    return plain


def _print_table(situation: Situation, methods: Mapping[str, Method], job: Job) -> None:
    """A row for each method and timing, on the best choice's wire; the shortest step first."""
    speeds = situation.speeds
    advice = situation.advice
    method = advice.row.method
    has_no_options = method.name in METHODS and method == method_of(method.name)
    name = method.name if has_no_options else advice.row.name
    if advice.row.segments:
        name = f"{method.name}, one peer"
    baselines = {one: method_of(one) for one in BASELINES}
    others_by_name = {one: m for one, m in {**methods, **baselines}.items() if one != name}
    found = _all_predictions(situation, others_by_name, job)
    its_job = job.in_one_segment() if advice.row.segments else job
    found += _all_predictions(situation, {name: method}, its_job)
    found.sort(key=lambda one: one.method)
    key = (name, advice.choice.timing, advice.choice.wire_dtype)
    choice = next(one for one in found if (one.method, one.timing, one.wire_dtype) == key)
    chance, delay = job.late
    shown = sorted(
        (one for one in found if one.wire_dtype == choice.wire_dtype),
        key=lambda one: (float(_ms(one.late)), one is not choice),
    )
    others = [wire for wire in (None, *_narrower()) if wire != choice.wire_dtype]
    late = {(one.method, one.timing, one.wire_dtype): one.late for one in found}
    rows = [
        [*_cells(one, choice), *(_ms(late[one.method, one.timing, wire]) for wire in others)]
        for one in shown
    ]
    out = console()
    out.print("\nThe table is for a script in which each machine keeps its batch.")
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
            "after: so many rounds. MB and messages: what a node sends in a step. host MB: the "
            "host memory that a rank needs in addition. The last columns are the same as late, "
            "with other values on the wire."
        ),
    )
    if speeds.site is not None:
        out.print(
            "Each site is one node, and its uplink carries the MB of the table. Inside a site: "
            f"{figure(speeds.site.bandwidth / 1e6)} MB/s and {in_words(speeds.site.latency)}; the "
            "computation includes the wait for its average of gradients."
        )
    if len(job.layout.segments) > SAMPLE and job.nodes > 2:
        out.print(f"A node waits for the peers of {SAMPLE} segments here; with more, for longer.")
    out.print(f"\nThe best choice for such a script: {advice.arguments} (the row with *).")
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


COLUMNS = (
    "method",
    "timing",
    "sent\nMB",
    "mes-\nsages",
    "step\nms",
    "waits\nms",
    "late\nms",
    "host\nMB",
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

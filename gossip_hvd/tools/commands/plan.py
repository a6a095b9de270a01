"""``plan``: predicts the default's speed against Horovod in fp16, before a job runs."""

from __future__ import annotations

import argparse
import dataclasses

from gossip_hvd.auto.steps_needed import OptimizerKind
from gossip_hvd.errors import ConfigError
from gossip_hvd.json_values import as_json
from gossip_hvd.methods import METHODS, Method, Sparse, method_of
from gossip_hvd.quantities import bits_per_second, counted, read_ratio, seconds
from gossip_hvd.settings import refuse_unknown
from gossip_hvd.tools.commands import sites
from gossip_hvd.tools.commands.arguments import (
    home_path,
    megabytes,
    milliseconds,
    require_at_most,
    whole,
)
from gossip_hvd.tools.commands.plan_verdict import Verdict
from gossip_hvd.tools.costs.job import NODES, RANKS, Job
from gossip_hvd.tools.costs.measured import Measured
from gossip_hvd.tools.costs.speeds import Speeds
from gossip_hvd.tools.costs.trainable import count_weights, read_shapes

NAME = "plan"
HELP = "predict the default's speed against Horovod in fp16, gossip and one machine"
EXAMPLE = (
    "gossip_hvd plan --machines 4 --local 8 --bandwidth 25gbit --model-mb 2000 --compute-ms 400"
)

PCIE = "12GB/s"
"""Between a GPU and its host, unless the user says otherwise: PCIe 3.0 with 16 lanes."""

REMOVED = {
    "--late": "To see what late machines cost, give it to `gossip_hvd simulate`.",
    "--segments": "Leave it out: the number of segments does not change the bytes of a step.",
    "--batch-size": "Leave it out: a batch is taken to be divisible by the machines' speeds.",
    "--node-loss": "Leave it out, and start the job by `gossip_hvd run` or `gossip_hvd launch`.",
}
"""The flags of earlier releases, each with what to do in its place."""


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
    add("--bandwidth", help="of a machine's link, such as 25gbit (default 10gbit)")
    add("--sites", type=sites.site_sizes, help=f"{sites.HELP}; needs --uplink")
    add("--uplink", help="the bandwidth that the machines of a site share, such as 200mbit")
    delay = parser.add_mutually_exclusive_group().add_argument
    delay("--latency", help="one way between two machines or sites, such as 30us (default 50us)")
    delay("--round-trip", help="twice the latency, as ping prints it, such as 50ms")
    add("--pcie", help=f"the bandwidth between a GPU and its host (default {PCIE})")
    add("--measured", type=home_path, metavar="FILE", help="take the cluster from `bench --json`")
    add(
        "--framework",
        choices=("pytorch", "keras"),
        help="keras means Keras on TensorFlow (default pytorch)",
    )
    add(
        "--optimizer",
        choices=[kind.value for kind in OptimizerKind],
        default="sgd",
        help="sgd (the default), adaptive such as Adam, or corrected: adaptive with lr_correction",
    )
    add("--equal-gradients", action="store_true", help="all nodes need one gradient: no gossip")
    add("--method", metavar="A,B", help="add these to the table, such as gossip_pga,sgp")
    add("--all", action="store_true", help="add every method to the table")
    add("--json", action="store_true", help="print the figures as JSON")
    for flag in REMOVED:
        add(flag, dest=flag, nargs="?", const="", help=argparse.SUPPRESS)


def _machine_speeds(text: str) -> tuple[float, ...]:
    try:
        return tuple(map(read_ratio, text.strip(" ,").split(",")))
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"{text!r:.50}: expected a positive number for each machine, such as 1,0.5 or 1,1/3"
        ) from None


def run(given: argparse.Namespace) -> int:
    """Print the verdict."""
    refuse_unknown()
    for flag, remedy in REMOVED.items():
        if getattr(given, flag) is not None:
            raise ConfigError(f"plan no longer takes {flag}. {remedy}")
    verdict = _verdict(given)
    if given.json:
        print(as_json(verdict.plain(), indent=2))
    else:
        verdict.print()
    return 0


def _verdict(given: argparse.Namespace) -> Verdict:
    """Collect the job and the cluster; an argument beats what was measured."""
    given.nodes = given.machines or given.nodes or _machines_with_speeds(given)
    weights = _trainable_weights(given)
    needed = {"--model-mb": weights or given.model_mb, "--compute-ms": given.compute_ms}
    if missing := [flag for flag, value in needed.items() if value is None]:
        raise ConfigError(f"plan: expected {' and '.join(missing)}, as in: {EXAMPLE}")
    known = (
        Measured.read(given.measured) if given.measured else Measured(4, 1, Speeds.of_link(10e9))
    )
    sizes = _sites(given, known)
    machines, ranks = sum(sizes) or given.nodes or known.nodes, given.local or known.ranks
    if sizes:
        require_at_most(ranks * max(sizes), RANKS, "ranks in a site", "Give smaller --sites.")
    nbytes = 4 * weights if weights else round(given.model_mb * 1e6)
    keras = given.framework == "keras"
    job = Job.of(machines, ranks, nbytes, given.compute_ms / 1e3, pcie=_pcie(given), keras=keras)
    notes = [f"The model trains {weights:,} weights."] if weights else []
    if defaults := _defaults(given):
        notes.append(f"You have not given {', '.join(defaults)}.")
    speeds = _speeds(given, known.speeds, with_sites=bool(sizes))
    worth, methods = _summed_speed(given.speeds, machines), _methods(given)
    return Verdict(
        job, speeds, sizes, worth, given.optimizer, given.equal_gradients, methods, notes
    )


def _methods(given: argparse.Namespace) -> list[Method]:
    """Return the methods of --method or --all."""
    if given.method is None:
        return [method_of(name) for name in sorted(METHODS)] if given.all else []
    names = given.method.replace(" ", "").split(",")
    return [Sparse() if name == Sparse.name else method_of(name) for name in names]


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


def _machines_with_speeds(given: argparse.Namespace) -> int | None:
    """Return the number of machines that --speeds gives, unless --sites lists them."""
    if given.speeds is None or len(given.sites or ()) > 1:
        return None
    require_at_most(len(given.speeds), NODES, "speeds", "Give fewer.")
    return len(given.speeds)


def _summed_speed(speeds: tuple[float, ...] | None, machines: int) -> float:
    """Return how many of the fastest machine all are worth."""
    if speeds is None:
        return machines
    if len(speeds) != machines:
        raise ConfigError(
            f"plan: --speeds has {counted(len(speeds), 'number')}; expected one for each of "
            f"{machines} machines."
        )
    top = max(speeds)
    return sum(speed / top for speed in speeds)


def _trainable_weights(given: argparse.Namespace) -> int | None:
    """Count the weights of --weights that are trained; None without that flag."""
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
    return count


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

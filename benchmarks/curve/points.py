"""What is measured: who trains, on which link, with how much computation, on which model."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, replace
from typing import Any

from benchmarks.testbed import Sites, site_sizes
from gossip_hvd.auto.guards import rare_rows

PAYLOAD = 1448 / 1514
"""The part of a full Ethernet frame that is TCP's data."""

OURS = ("gossip", "elastic", "attach")
"""The libraries that are gossip_hvd: over MPI, as a fault-tolerant job, and attached to DDP."""

REAL_MODELS = {"distilgpt2": 328.0, "resnet50": 102.0}
"""Megabytes of the models that really compute; see ``benchmarks/race/real_models.py``."""

STEADY = 4
"""Steps that are not counted on a link with latency, where TCP's slow start takes long."""

CHECKED = rare_rows.STEPS + 1
"""Steps of gossip_hvd that are not counted: at first it looks for rarely used rows of an embedding,
which takes one more pass over the gradients."""


@dataclass(frozen=True)
class Runner:
    """A library with its options; benchmarks/README.md explains the names.

    Attributes:
        library: see ``benchmarks.race.programs.curve``.
        options: of its optimizer.
        bits: of each value on the wire.
        operation: what is timed in place of a step: ``"broadcast"`` or ``"average"`` of the model.
    """

    library: str = "gossip"
    options: dict[str, Any] = field(default_factory=dict)
    bits: float = 32
    operation: str | None = None

    @property
    def waits(self) -> bool:
        """Whether it exchanges after the computation, not during it."""
        return self.options.get("timing") == "atc" or self.options.get("recipe") == "decentralized"

    @property
    def in_backward(self) -> bool:
        """Whether it is gossip_hvd with its default timing."""
        return self.library in OURS and "timing" not in self.options and not self.waits

    def copies(self, hosts: int) -> float:
        """How many times a link carries the model in a step of gossip_hvd."""
        reduces = self.options.get("recipe") == "accurate" or "allreduce" in self.options.values()
        peers = min(3, hosts - 1) if self.options.get("recipe") == "decentralized" else 1
        return 2 * (hosts - 1) / hosts if reduces else peers


def _narrow(timing: str, bits: int) -> Runner:
    options = {"timing": timing, "wire_dtype": f"int{bits}"}
    return Runner(options=options, bits=bits + 1 / 8)


RUNNERS = {
    "alone": Runner("alone", bits=0),
    "bare": Runner("bare"),
    "horovod": Runner("horovod"),
    "horovod-tuned": Runner("horovod-tuned"),
    "horovod-parallel": Runner("horovod-parallel"),
    "horovod-fp16": Runner("horovod", {"compression": "fp16"}, 16),
    "horovod-fp16-tuned": Runner("horovod-tuned", {"compression": "fp16"}, 16),
    "ddp": Runner("ddp"),
    "ddp-4": Runner("ddp", {"bucket_cap_mb": 4}),
    "ddp-parallel": Runner("ddp-parallel", {"bucket_cap_mb": 4}),
    "ddp-fp16": Runner("ddp", {"bucket_cap_mb": 4, "hook": "fp16"}, 16),
    "ddp-fp16-parallel": Runner("ddp-parallel", {"bucket_cap_mb": 4, "hook": "fp16"}, 16),
    # Over gloo, PowerSGD needs one bucket.
    "ddp-powersgd": Runner("ddp", {"bucket_cap_mb": 1e4, "hook": "powersgd"}, 1),
    "backward": Runner(),
    "backward-8": Runner(options={"wire_dtype": "int8"}, bits=8 + 1 / 8),
    "allreduce": Runner(options={"method": "allreduce"}),
    "atc": Runner(options={"timing": "atc"}),
    "awc": Runner(options={"timing": "awc"}),
    "awc-one-peer": Runner(options={"timing": "awc", "method": "gossip"}),
    "awc-16": Runner(options={"timing": "awc", "wire_dtype": "bfloat16"}, bits=16),
    **{f"{when}-{bits}": _narrow(when, bits) for when in ("atc", "awc") for bits in (8, 6, 4)},
    "accurate": Runner(options={"recipe": "accurate"}, bits=7.5),
    "accurate-4": Runner(options={"recipe": "accurate", "bits": 4}, bits=4.5),
    "decentralized": Runner(options={"recipe": "decentralized"}, bits=4 + 1 / 8),
    "attach": Runner("attach"),
    "elastic-backward": Runner("elastic"),
    "elastic-atc": Runner("elastic", {"timing": "atc"}),
    "elastic-awc": Runner("elastic", {"timing": "awc"}),
    **{
        f"{prefix}{operation}": Runner(library, operation=operation)
        for prefix, library in (("", "gossip"), ("elastic-", "elastic"), ("horovod-", "horovod"))
        for operation in ("broadcast", "average")
    },
}


def tcp(bits: float) -> str:
    """The name of the runner that only exchanges a model of so many bits over plain sockets."""
    return f"tcp-{int(bits)}"


RUNNERS |= {tcp(r.bits): Runner("tcp", bits=r.bits) for r in RUNNERS.values() if r.bits}


@dataclass(frozen=True)
class Point:
    """A link and a job.

    Attributes:
        megabits: a second, of each host's link; 0 for no limit.
        compute: seconds of sleep in a step.
        nbytes: of the model.
        layers: its tensors.
        round_trip: milliseconds between two hosts.
        sites: such as ``"3+5"``; then ``megabits`` and ``round_trip`` are those of the uplinks,
            and the links inside a site have no limit.
    """

    megabits: int
    compute: float
    nbytes: int
    layers: int
    round_trip: float = 0.0
    sites: str = ""

    @property
    def job(self) -> Point:
        """The same job on a flat network without a limit."""
        return replace(self, megabits=0, round_trip=0.0, sites="")

    def in_sites(self, *, interleaved: bool = False) -> Sites | None:
        """The sites for the testbed; the ranks set the rate."""
        if not self.sites:
            return None
        return Sites(site_sizes(self.sites), None, self.round_trip, interleaved)

    def least_bytes(self, runner: Runner) -> float:
        """What an uplink must carry in a step, each way; all other libraries all-reduce."""
        count = len(site_sizes(self.sites))
        copies = runner.copies(count) if runner.library in OURS else 2 * (count - 1) / count
        return self.nbytes * runner.bits / 32 * copies

    def wire(self, bits: float) -> float:
        """Seconds in which the link carries the model once."""
        return self.nbytes / 4 * bits / PAYLOAD / (self.megabits * 1e6) if self.megabits else 0.0

    def run(self, runner: Runner, seconds: float, least: int, blocks: int = 1) -> dict[str, Any]:
        """What the ranks need to measure blocks of about so many seconds, and ``least`` steps."""
        step = max(self.compute + self.nbytes / 5e8, self.wire(runner.bits), 0.01)
        steps = max(least, round(seconds / step))
        # The first round of a narrow wire travels in full.
        warm_up = 3 if step < 0.5 or runner.bits < 16 else 2
        warm_up = STEADY if self.round_trip else warm_up
        if runner.library in OURS:
            warm_up = CHECKED
        if runner.operation:
            steps, warm_up = 3, 1
        elif runner.library == "tcp":
            steps, warm_up = min(steps, 7), warm_up if self.round_trip else 1
        counts = {"steps": steps, "warm_up": warm_up, "blocks": blocks}
        return {**asdict(self), **asdict(runner), **counts}


def read_link(text: str) -> tuple[int, float, str]:
    """Mbit/s, milliseconds and sites of ``MBIT[@MS][/SITES]``, such as ``200@20/3+5``."""
    link, _, sites = text.partition("/")
    megabits, _, round_trip = link.partition("@")
    if sites and (len(site_sizes(sites)) < 2 or min(site_sizes(sites)) < 1):
        raise ValueError("expected two or more sites")
    return int(megabits), float(round_trip or 0), sites

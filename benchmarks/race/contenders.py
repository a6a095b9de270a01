"""The contenders: the program, the options and the requirements of each."""

from __future__ import annotations

import json
from dataclasses import dataclass, field

TUNED = {"OMPI_MCA_btl_tcp_flags": "9", "OMPI_MCA_btl_tcp_sndbuf": "65536"}
"""Settings of Open MPI that make Horovod faster on slow links; it runs with and without them."""


@dataclass(frozen=True)
class Contender:
    """A library with its options: one row of the table.

    Attributes:
        name: for the command line.
        title: for tables and plots.
        program: module under ``benchmarks.race.programs``.
        arguments: arguments of the program.
        env: additional environment variables.
        wire: how it sends values: ``"float32"``, ``"16-bit"``, ``"8-bit"`` or ``"4-bit"``.
        hides: whether its exchange overlaps with the computation. Then its limit is the larger of
            both times, otherwise their sum.
        models: how often a round sends and receives the bytes of the model.
        means: the part of its rounds that are exact means, which do not overlap, 0 to 1.
        needs: a package that must be installed first, as for pip.
        survives: whether each host is a job of its own, so that the others continue if it is lost.
    """

    name: str
    title: str
    program: str
    arguments: tuple[str, ...] = ()
    env: dict[str, str] = field(default_factory=dict)
    wire: str = "float32"
    hides: bool = True
    models: int = 1
    means: float = 0.0
    needs: str | None = None
    survives: bool = False

    def limit(self, compute: float, transfer: float, hosts: int) -> float:
        """Seconds of a step if only the computation and the link took time.

        Args:
            compute: seconds of computation in a step.
            transfer: seconds in which every host can send and receive one model.
            hosts: number of hosts.
        """
        moved = self.models * transfer
        usual = max(compute, moved) if self.hides else compute + moved
        mean = compute + transfer * 2 * (hosts - 1) / hosts
        return (1 - self.means) * usual + self.means * mean


WIRES = {"float32": "float32", "bfloat16": "16-bit", "int8": "8-bit", "int4": "4-bit"}


def _ours(
    name: str,
    title: str,
    *,
    wire: str = "float32",
    models: int = 1,
    means: float = 0.0,
    momentum: float = 0.0,
    **options: object,
) -> Contender:
    if wire != "float32":
        options["wire_dtype"] = wire
    return Contender(
        name,
        title,
        "gossip",
        ("--options", json.dumps(options), "--momentum", str(momentum)),
        wire=WIRES[wire],
        hides=options["timing"] == "awc",
        models=models,
        means=means,
    )


def _accurate(name: str, title: str, **options: object) -> Contender:
    """A mean in 4 bits; if it is hidden, its limit counts two models, which is a little more."""
    given = ("--options", json.dumps({"recipe": "accurate", "bits": 4, **options}))
    waits = options["timing"] == "atc"
    return Contender(name, title, "gossip", given, wire="4-bit", models=2, means=float(waits))


def _keras(name: str, title: str, **options: object) -> Contender:
    given = ("--options", json.dumps(options))
    env = {"KERAS_BACKEND": "tensorflow", "TF_NUM_INTRAOP_THREADS": "1"}
    hides = options["timing"] == "awc"
    return Contender(name, title, "keras_fit", given, env, hides=hides)


def _decent(topology: str) -> Contender:
    return Contender(
        f"decent-{topology}",
        f"Decent-DP {topology}",
        "decent",
        ("--topology", topology),
        needs="decent-dp==0.2.3",
    )


_SHIFT = {"method": "crossover", "peers": "shift", "segments": "one"}
_FAIR = {"method": "crossover", "peers": "fair"}
_EXPONENTIAL = {"method": "gossip", "topology": "one_peer_exponential"}
_MATCHING = {"method": "gossip", "topology": "random_matching"}
_PGA = {"method": "gossip_pga", "period": 6}
_GRAD = {"method": "gossipgrad"}

CONTENDERS = {
    c.name: c
    for c in (
        Contender("alone", "compute alone", "alone"),
        _ours(
            "node", "gossip_hvd: the node's all-reduce only", timing="atc", method="none", models=0
        ),
        _ours("shift", "gossip_hvd: one random peer a round, AWC", timing="awc", **_SHIFT),
        _ours("shift-bf16", "… bfloat16 wire", timing="awc", wire="bfloat16", **_SHIFT),
        _ours("shift-int8", "… 8 bits", timing="awc", wire="int8", **_SHIFT),
        _ours("shift-int4", "… 4 bits", timing="awc", wire="int4", **_SHIFT),
        _ours("fair", "gossip_hvd: crossover fair, AWC", timing="awc", **_FAIR),
        _ours("fair-bf16", "… bfloat16 wire", timing="awc", wire="bfloat16", **_FAIR),
        _ours("exponential", "gossip_hvd: one-peer exponential, AWC", timing="awc", **_EXPONENTIAL),
        _ours("matching", "gossip_hvd: random matching, AWC", timing="awc", **_MATCHING),
        _ours("ceca", "gossip_hvd: CECA, AWC", timing="awc", method="ceca"),
        _ours("sgp", "gossip_hvd: SGP, overlapped", timing="awc", method="sgp"),
        _ours("pga", "gossip_hvd: Gossip-PGA, H = 6, AWC", timing="awc", means=1 / 6, **_PGA),
        _ours(
            "gossipgrad",
            "gossip_hvd: GossipGraD, AWC",
            timing="awc",
            models=2,
            momentum=0.9,
            **_GRAD,
        ),
        _ours(
            "shift-stale",
            "gossip_hvd: one random peer a round, AWC, staleness 1",
            timing="awc",
            staleness=1,
            **_SHIFT,
        ),
        _ours("shift-atc", "gossip_hvd: one random peer a round, ATC", timing="atc", **_SHIFT),
        _ours("fair-atc", "gossip_hvd: crossover fair, ATC", timing="atc", **_FAIR),
        _accurate("accurate", "gossip_hvd: accurate, 4 bits, ATC", timing="atc"),
        _accurate("accurate-awc", "gossip_hvd: accurate, 4 bits, AWC", timing="awc", warm_up=2),
        _keras(
            "keras-shift", "gossip_hvd: Keras fit, one random peer, AWC", timing="awc", **_SHIFT
        ),
        _keras("keras-fair", "gossip_hvd: Keras fit, crossover fair, AWC", timing="awc", **_FAIR),
        _decent("complete"),
        _decent("one-peer-exp"),
        _decent("alternating-exp-ring"),
        Contender("ddp", "PyTorch DDP, gloo", "ddp"),
        Contender("ddp-bf16", "… bf16 hook", "ddp", ("--hook", "bf16"), wire="16-bit"),
        Contender("ddp-fp16", "… fp16 hook", "ddp", ("--hook", "fp16"), wire="16-bit"),
        Contender(
            "ddp-powersgd", "… PowerSGD hook, rank 1", "ddp", ("--hook", "powersgd"), wire="4-bit"
        ),
        Contender("horovod", "Horovod", "horovod_world"),
        Contender("horovod-tuned", "Horovod, MPI tuned", "horovod_world", env=TUNED),
        Contender(
            "horovod-fp16",
            "Horovod fp16",
            "horovod_world",
            ("--compression", "fp16"),
            wire="16-bit",
        ),
        Contender(
            "horovod-fp16-tuned",
            "Horovod fp16, MPI tuned",
            "horovod_world",
            ("--compression", "fp16"),
            env=TUNED,
            wire="16-bit",
        ),
    )
}

LIMIT = Contender("limit", "plain TCP sockets", "sockets")

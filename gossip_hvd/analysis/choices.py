"""The table of choices: which arguments of ``DistributedOptimizer`` suit which situation.

``plan``, ``bench`` and ``report`` advise from it, and ``python tools/tables.py`` prints it into the
manual. Rows are in the order of preference: unquantized before quantized, more bits before fewer.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from gossip_hvd.methods import Method, method_of
from gossip_hvd.methods.plan import BACKWARD, of_method
from gossip_hvd.methods.recipes import take_recipe

SPEEDS = {
    "allreduce": "1.06 to 1.19 times the step of tuned Horovod at 5 Gbit/s",
    "default": (
        "0.99 to 1.14 times the step of Horovod or DDP, all in float32, and 0.44 to 0.86 at a "
        "round trip of 40 ms if they have one TCP connection; with a longer transfer 0.52 to 1.07"
    ),
    "accurate": "0.86 to 1.16 times the step of Horovod or DDP in fp16, with half their bits",
    "int8": (
        "0.84 times the step of DDP with PowerSGD at 200 Mbit/s; at 50 Mbit/s it takes 1.6 times "
        "as long"
    ),
    "accurate-4": (
        "at 50 Mbit/s, 0.38 times the step of Horovod in fp16, but 1.6 times that of DDP with "
        "PowerSGD"
    ),
    "delayed-int8": (
        "0.50 times the step of DDP in fp16 at 40 ms, with half its bits and more TCP connections"
    ),
    "decentralized": "not measured",
    "sparse": "about 250 times fewer bytes than Horovod; step time not measured",
    "node-loss": "while no node is lost, the time of a gossip step changes by −1.7 ±2.6 %",
}
"""Each row's measured speed against the best baseline of about its bits; see docs/results.md.

After a change run ``python tools/tables.py``.
"""

FEW = 16
"""The most nodes with which one-peer gossip was within about 0.3 points of all-reduce."""

ANY = range(1, 1 << 31)

LEGEND = (
    "*Transfer* is the time in which a node's link carries one float32 copy of the model (100 MB "
    "at 1 Gbit/s: 0.8 s), and *compute* that of a step on one node. *High latency* is a round trip "
    "of a twentieth of compute or more. If the row for high latency, many nodes with stragglers or "
    "the slowest links fits, take it; otherwise the first row that fits. If your script needs "
    "equal gradients on all nodes, count only the rows that keep them. The bounds are rules of "
    "thumb; `python -m gossip_hvd plan` decides for your numbers. Keras does not overlap with "
    "backward, so it needs the later rows sooner. Accuracy is against all-reduce, from small "
    "simulated tasks, ± a 95 % interval: points on Fashion-MNIST (higher is better), and test loss "
    "on text (lower is better)."
)

LAST_RESORT = (
    "Use larger batches, or recipe='sparse', which sends up to 1,000 times fewer bytes with "
    "compression_ratio, and needs more steps for the same loss."
)


@dataclass(frozen=True)
class Choice:
    """One row of the table.

    Attributes:
        name: its key in ``SPEEDS``.
        situation: when to take it.
        arguments: of ``DistributedOptimizer``.
        accuracy: what it costs, from the studies in ``benchmarks/results/studies``.
        nodes: the numbers of nodes for which it is advised.
        call: what to type, if that is not ``arguments``.
        steps: how many times as many steps as all-reduce it is assumed to need.
    """

    name: str
    situation: str
    arguments: Mapping[str, Any]
    accuracy: str
    nodes: range = ANY
    call: str = ""
    steps: float = 1.0

    @property
    def text(self) -> str:
        """What to type, as Python; the default is spelled out."""
        arguments = self.arguments or {"method": self.method.name}
        return self.call or ", ".join(f"{name}={value!r}" for name, value in arguments.items())

    @property
    def speed(self) -> str:
        """What was measured."""
        return SPEEDS[self.name]

    @property
    def method(self) -> Method:
        """The method that the arguments stand for."""
        return self._resolved[0]

    @property
    def timing(self) -> str:
        """As asked for; a method or a framework that cannot overlap with backward blocks."""
        return self._resolved[2]

    @property
    def wire_dtype(self) -> str | None:
        """As given, or as the recipe has it."""
        return self._resolved[1]

    @property
    def _resolved(self) -> tuple[Method, str | None, str]:
        options = dict(self.arguments)
        named = take_recipe(options.pop("method", None), options)
        wire, timing = options.pop("wire_dtype", None), options.pop("timing", BACKWARD)
        return method_of(named or "crossover", **options), wire, timing


CHOICES = (
    Choice(
        "allreduce",
        "Fast link: transfer below a third of compute. Keeps gradients equal",
        {"method": "allreduce"},
        "none: this is what Horovod does",
    ),
    Choice(
        "default",
        f"Transfer up to two thirds of compute, or stragglers; up to {FEW} nodes",
        {},
        "+0.08 ±0.18 points with 4 nodes, −0.28 ±0.23 with 16, −0.8 ±0.3 with 64 (measured with "
        "blocking timing, on images only)",
        range(1, FEW + 1),
    ),
    Choice(
        "accurate",
        "Transfer up to 1.5 times compute; any number of nodes. Keeps gradients equal",
        {"recipe": "accurate"},
        "+0.07 ±0.18 points with 64 nodes; text −0.003 ±0.008 with 4",
    ),
    Choice(
        "int8",
        f"Low bandwidth: transfer up to 2.5 times compute; up to {FEW} nodes",
        {"wire_dtype": "int8"},
        "the default's, and −0.08 ±0.07 points (measured with delayed timing)",
        range(1, FEW + 1),
    ),
    Choice(
        "accurate-4",
        "Lower bandwidth: a longer transfer; any number of nodes. Keeps gradients equal",
        {"recipe": "accurate", "bits": 4},
        "+0.03 ±0.10 points with 64 nodes",
    ),
    Choice(
        "delayed-int8",
        f"High latency, and transfer up to 4 times compute; up to {FEW} nodes",
        {"timing": "delayed", "wire_dtype": "int8"},
        "−0.58 ±0.21 points with 16 nodes; text +0.05 with 4",
        range(1, FEW + 1),
    ),
    Choice(
        "decentralized",
        f"More than {FEW} nodes with stragglers, and SGD with momentum",
        {"recipe": "decentralized"},
        "−0.24 ±0.19 points with 64 nodes; text, with Adam, +0.04 with 4",
        ANY[FEW:],
    ),
    Choice(
        "sparse",
        f"The slowest links: transfer above 10 times compute; up to {FEW} nodes",
        {"recipe": "sparse"},
        "hardly measured: with one seed on images, 1.25 times the steps sufficed on 2 and 4 nodes",
        range(2, FEW + 1),
        steps=2.0,
    ),
)

NODE_LOSS = Choice(
    "node-loss",
    "Nodes get lost (fault tolerance): add to any row",
    {},
    "gossip that loses 2 of 4 nodes: text −0.02 ±0.02 against a job of 2",
    call="python -m gossip_hvd launch",
)


def next_after(method: Method | None, timing: str, *, quantized: bool) -> Choice | None:
    """The row to try if a job waits for its messages; None if no row would shorten the wait.

    A job with equal gradients keeps them.

    Args:
        method: the job's; None for one that is not of this library, which counts as gossip.
        timing: the job's.
        quantized: whether its ``wire_dtype`` has 8 bits or fewer.
    """
    needs, delayed = (method or Method()).needs, of_method(timing) == "awc"
    if method is not None and needs.replicated:
        return next((row for row in CHOICES if _bits(row.method) < _bits(method)), None)
    if not needs.gossiped or (quantized and (delayed or not needs.late)):
        return None
    rows = (row for row in CHOICES if "wire_dtype" in row.arguments)
    return next(row for row in rows if (row.timing != BACKWARD) == (delayed or quantized))


def _bits(method: Method) -> int:
    """Of an all-reduce's gradients; 32 for all others."""
    return int(method.options().get("bits") or 32)


def suitable(nodes: int, *, equal_gradients: bool = False) -> list[Choice]:
    """The rows for so many nodes; with ``equal_gradients`` only those that all-reduce."""
    return [
        row
        for row in CHOICES
        if nodes in row.nodes and (row.method.needs.replicated or not equal_gradients)
    ]

"""The table of choices: which arguments of ``DistributedOptimizer`` suit which situation.

``plan``, ``bench`` and ``report`` advise from it, ``"auto"`` chooses among its rows of gossip, and
``python tools/tables.py`` prints five rows into the manual. Of two rows that reach the same loss
about equally soon, the earlier is preferred. So fewer bits, which have cost no measurable accuracy,
come before fewer peers and a delay, which have.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from gossip_hvd.methods import Method, method_of
from gossip_hvd.methods.plan import BACKWARD, of_method
from gossip_hvd.methods.recipes import take_recipe

FEW = 16
"""The most nodes with which one-peer gossip was within about 0.3 points of all-reduce."""

ANY, FEW_NODES = range(1, 1 << 31), range(1, FEW + 1)

TOLERANCE = 1.05
"""A step may take so many times as long as the shortest, for the sake of a row that comes first."""

LONG_WAIT = 0.5
"""A step waits long if it waits for more than this part of its computation."""

LATE_WAIT = 0.15
"""Nodes count as late if they lengthen a step by this part of its computation; below it, neither
one peer nor a delay could pay for its further steps. Only then are the rows with one peer tried."""

SPARSE_STEPS = {2: 1.0, 4: 1.05, 8: 1.09, 16: 1.22}
"""By number of nodes, the multiple of all-reduce's steps that gives the sparse recipe its loss.

These are means over the three tasks of the ``machines_*`` studies.
"""

DELAYED_STEPS = {2: 1.0, 4: 1.1}
"""The same for delayed gossip. Two nodes were not measured, and nothing is counted for them.

On four, its higher loss in the study ``text`` is converted into steps, by the loss that further
steps gain for the same model in ``machines_text``.
"""

ONE_PEER_STEPS = {2: 1.0, 16: 1.02}
"""The same for ``segments="one"``, against the default in the study ``stragglers``."""

ONE_PEER_DELAYED_STEPS = {2: 1.0, 4: 1.11, 16: 1.12}
"""The product of the last two; that study has measured less for both options together."""

ONE_SEGMENT = "one"

LAST_RESORT = (
    "Use larger batches, or recipe='sparse', which sends up to 1,000 times fewer bytes with "
    "compression_ratio, and needs more steps for the same loss."
)


@dataclass(frozen=True)
class Choice:
    """One row of the table.

    Attributes:
        name: a word for it.
        situation: when to take it.
        arguments: of ``DistributedOptimizer``.
        accuracy: what it costs, from the studies in ``benchmarks/results/studies``.
        nodes: the numbers of nodes for which it is advised.
        call: what to type, if that is not ``arguments``.
        steps: by number of nodes, the multiple of all-reduce's steps that it is assumed to need.
        speed: what it gains, in a few words.
    """

    name: str
    situation: str
    arguments: Mapping[str, Any]
    accuracy: str
    nodes: range = ANY
    call: str = ""
    steps: Mapping[int, float] = field(default_factory=lambda: {1: 1.0})
    speed: str = ""

    def steps_on(self, nodes: float) -> float:
        """The multiple of all-reduce's steps that gives its loss on so many nodes."""
        return multiple_on(self.steps, nodes)

    @property
    def text(self) -> str:
        """What to type, as Python; the default is spelled out."""
        arguments = self.arguments or {"method": self.method.name}
        return self.call or ", ".join(f"{name}={value!r}" for name, value in arguments.items())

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
    def segments(self) -> str | None:
        """As given; None for the model's own."""
        return self.arguments.get("segments")

    @property
    def _resolved(self) -> tuple[Method, str | None, str]:
        options = {name: value for name, value in self.arguments.items() if name != "segments"}
        named = take_recipe(options.pop("method", None), options)
        wire, timing = options.pop("wire_dtype", None), options.pop("timing", BACKWARD)
        return method_of(named or "crossover", **options), wire, timing


CHOICES = (
    Choice(
        "allreduce",
        "A fast link",
        {"method": "allreduce"},
        "none: this is what Horovod does",
        speed="none",
    ),
    Choice(
        "default",
        "Backward hides the transfer",
        {},
        "+0.08 ±0.18 points with 4 nodes, −0.28 ±0.23 with 16, −0.8 ±0.3 with 64 (measured with "
        "blocking timing, on images only)",
        FEW_NODES,
        speed="no gain against late machines, since nearly every node is a peer",
    ),
    Choice(
        "accurate",
        "Backward hides a quarter of the transfer",
        {"recipe": "accurate"},
        "+0.07 ±0.18 points with 64 nodes; text −0.003 ±0.008 with 4",
        speed="half the bytes of fp16",
    ),
    Choice(
        "int8",
        "Backward hides a quarter of one copy",
        {"wire_dtype": "int8"},
        "the default's, and −0.08 ±0.07 points (measured with delayed timing)",
        FEW_NODES,
        speed="a quarter of the default's bytes",
    ),
    Choice(
        "int4",
        "Backward hides an eighth of one copy",
        {"wire_dtype": "int4"},
        "the default's, and +0.05 ±0.08 points with 16 nodes or +0.001 on text with 4 (measured "
        "with delayed timing)",
        FEW_NODES,
        speed="an eighth of the default's bytes",
    ),
    Choice(
        "accurate-4",
        "A slow link, with many nodes or equal gradients",
        {"recipe": "accurate", "bits": 4},
        "+0.03 ±0.10 points with 64 nodes",
        speed="a seventh of the bytes",
    ),
    Choice(
        "one-peer",
        "Machines are sometimes late",
        {"segments": ONE_SEGMENT},
        "the default's, and −0.20 ±0.14 points with 16 nodes",
        FEW_NODES[2:],
        steps=ONE_PEER_STEPS,
        speed="a step waits for one peer",
    ),
    Choice(
        "one-peer-int4",
        "The same, and backward hides an eighth of one copy",
        {"segments": ONE_SEGMENT, "wire_dtype": "int4"},
        "that of one peer, and +0.05 ±0.08 points with 16 nodes for 4 bits (measured with the "
        "default's segments and delayed timing)",
        FEW_NODES[2:],
        steps=ONE_PEER_STEPS,
        speed="the same, with an eighth of the bytes",
    ),
    Choice(
        "one-peer-delayed",
        "Machines are often late",
        {"segments": ONE_SEGMENT, "timing": "delayed"},
        "the default's, and −0.25 ±0.29 points with 16 nodes",
        FEW_NODES[2:],
        steps=ONE_PEER_DELAYED_STEPS,
        speed="a step waits for one peer, and only if that is a whole step behind",
    ),
    Choice(
        "one-peer-delayed-int4",
        "The same, and a step hides an eighth of the transfer",
        {"segments": ONE_SEGMENT, "timing": "delayed", "wire_dtype": "int4"},
        "that of one delayed peer, and +0.05 ±0.08 points with 16 nodes for 4 bits (measured with "
        "the default's segments)",
        FEW_NODES[2:],
        steps=ONE_PEER_DELAYED_STEPS,
        speed="the same, with an eighth of the bytes",
    ),
    Choice(
        "delayed",
        "High latency on a fast link",
        {"timing": "delayed"},
        "the default's, and −0.22 ±0.20 points with 16 nodes; text +0.05 with 4",
        FEW_NODES,
        steps=DELAYED_STEPS,
        speed="the next step hides the latency",
    ),
    Choice(
        "delayed-int8",
        "A step hides a quarter of the transfer",
        {"timing": "delayed", "wire_dtype": "int8"},
        "−0.58 ±0.21 points with 16 nodes; text +0.05 with 4",
        FEW_NODES,
        steps=DELAYED_STEPS,
        speed="the next step hides transfer and latency",
    ),
    Choice(
        "sparse",
        "A step no longer hides a quarter of the transfer",
        {"recipe": "sparse"},
        "up to 1.1 times the steps for the same loss with 4 nodes, 1.2 with 8 and 1.45 with 16, "
        "and more with small batches, where SGD can diverge",
        FEW_NODES[1:],
        steps=SPARSE_STEPS,
        speed="under 1 % of float32's bytes",
    ),
    Choice(
        "delayed-int4",
        "A step hides an eighth of the transfer",
        {"timing": "delayed", "wire_dtype": "int4"},
        "that of delayed timing, and +0.05 ±0.08 points with 16 nodes or +0.001 on text with 4",
        FEW_NODES,
        steps=DELAYED_STEPS,
        speed="the same, with half the bytes",
    ),
    Choice(
        "decentralized",
        f"More than {FEW} nodes with stragglers, and SGD with momentum",
        {"recipe": "decentralized"},
        "−0.24 ±0.19 points with 64 nodes; text, with Adam, +0.04 with 4",
        ANY[FEW:],
        speed="a node waits for three peers only",
    ),
)

NODE_LOSS = Choice(
    "node-loss",
    "Nodes get lost (fault tolerance): add to any row",
    {},
    "gossip that loses 2 of 4 nodes: text −0.02 ±0.02 against a job of 2",
    call="python -m gossip_hvd launch",
)


def multiple_on(measured: Mapping[int, float], nodes: float) -> float:
    """Interpolate in the logarithm of the number of nodes; beyond the ends take the nearest."""
    return float(np.interp(np.log(nodes), np.log(list(measured)), list(measured.values())))


def first_fast_enough(seconds: Sequence[float]) -> int:
    """Which of these steps to take; they are in the order of preference."""
    return next(place for place, one in enumerate(seconds) if one <= TOLERANCE * min(seconds))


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
    rows = (row for row in CHOICES if row.arguments.keys() - {"timing"} == {"wire_dtype"})
    return next(row for row in rows if (row.timing != BACKWARD) == (delayed or quantized))


def _bits(method: Method) -> int:
    """Of an all-reduce's gradients; 32 for all others."""
    return int(method.options().get("bits") or 32)


def suitable(nodes: int, *, equal_gradients: bool = False, late: bool = False) -> list[Choice]:
    """The rows for so many nodes.

    Args:
        nodes: how many train together.
        equal_gradients: whether only the rows that all-reduce are wanted.
        late: whether nodes count as late; see ``LATE_WAIT``.
    """
    return [
        row
        for row in CHOICES
        if nodes in row.nodes and (row.method.needs.replicated or not equal_gradients)
        if late or not row.segments
    ]

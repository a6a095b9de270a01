"""The table of choices: which arguments of ``DistributedOptimizer`` suit which situation.

``plan``, ``bench`` and ``report`` advise from it. ``recipe="auto"`` chooses among its rows of
Crossover-SGD, and ``method="auto"`` also among its rows of all-reduce.

The public ``costs.recommend`` returns the rows, so users' programs may read every attribute. Of two
rows that reach the same loss about equally soon, the earlier is preferred. So fewer bits, which
have cost no measurable accuracy, come before fewer peers and a delay, which have.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from gossip_hvd.auto.steps_needed import SPARSE_STEPS, OptimizerKind, gossip_steps, multiple_on
from gossip_hvd.methods import Crossover, Method, method_of
from gossip_hvd.methods.plan import BACKWARD, DELAYED
from gossip_hvd.methods.recipes import take_recipe

FEW = 16
"""The most nodes with which one-peer gossip was within about 0.3 points of all-reduce."""

ANY, FEW_NODES = range(1, 1 << 31), range(1, FEW + 1)

ONE_SEGMENT = "one"

EXACT = "none that was measured"
GOSSIP = "a little, and more with many nodes or with Adam"
ONE_PEER = "that of Crossover-SGD, and a little more"
DELAY = "that of Crossover-SGD, and some more for the delay"
"""What rows cost in accuracy; ``docs/reference/results.md`` has the figures."""


@dataclass(frozen=True)
class Choice:
    """One row of the table.

    Attributes:
        name: a word for it.
        situation: when to take it.
        arguments: of ``DistributedOptimizer``.
        accuracy: what it costs, in words.
        nodes: the numbers of nodes for which it is advised.
        call: what to type, if that is not ``arguments``.
        more_steps: a factor for the steps that ``steps_needed.py`` gives for its method.
        speed: what it gains, in a few words.
    """

    name: str
    situation: str
    arguments: Mapping[str, Any]
    accuracy: str
    nodes: range = ANY
    call: str = ""
    more_steps: float = 1.0
    speed: str = ""

    def steps_on(self, nodes: float, optimizer: OptimizerKind = OptimizerKind.SGD) -> float:
        """The multiple of all-reduce's steps that gives its loss on so many nodes."""
        needs = self.method.needs
        if needs.shared:
            return self.more_steps * multiple_on(SPARSE_STEPS, nodes)
        if needs.replicated:
            return self.more_steps
        delayed, one_peer = self.timing == DELAYED and self.is_among_auto, bool(self.segments)
        return self.more_steps * gossip_steps(nodes, optimizer, delayed=delayed, one_peer=one_peer)

    @property
    def is_among_auto(self) -> bool:
        """Whether ``recipe="auto"`` chooses among such rows: those of Crossover-SGD."""
        return self.method == Crossover()

    @property
    def text(self) -> str:
        """What to type, as Python."""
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

    @cached_property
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
        {"method": "crossover"},
        GOSSIP,
        FEW_NODES,
        speed="a node waits for its peers only",
    ),
    Choice(
        "accurate",
        "Backward hides a quarter of the transfer",
        {"recipe": "accurate"},
        EXACT,
        speed="half the bytes of fp16",
    ),
    Choice(
        "int8",
        "Backward hides a quarter of one copy",
        {"wire_dtype": "int8"},
        GOSSIP,
        FEW_NODES,
        speed="a quarter of float32's bytes",
    ),
    Choice(
        "int4",
        "Backward hides an eighth of one copy",
        {"wire_dtype": "int4"},
        GOSSIP,
        FEW_NODES,
        speed="an eighth of float32's bytes",
    ),
    Choice(
        "accurate-4",
        "A slow link, with many nodes or equal gradients",
        {"recipe": "accurate", "bits": 4},
        EXACT,
        speed="a seventh of the bytes",
    ),
    Choice(
        "normalized-4",
        "The same, with Adam and inputs of unequal sizes",
        {"recipe": "accurate", "bits": 4, "normalize": True},
        EXACT,
        speed="a seventh of the bytes",
    ),
    Choice(
        "five-levels",
        "A slower link, with many nodes or equal gradients",
        {"recipe": "accurate", "levels": 5},
        "a few more steps",
        more_steps=1.05,
        speed="an eleventh of the bytes",
    ),
    Choice(
        "one-peer",
        "Machines are sometimes late",
        {"segments": ONE_SEGMENT},
        ONE_PEER,
        FEW_NODES[2:],
        speed="a step waits for one peer",
    ),
    Choice(
        "one-peer-int4",
        "The same, and backward hides an eighth of one copy",
        {"segments": ONE_SEGMENT, "wire_dtype": "int4"},
        ONE_PEER,
        FEW_NODES[2:],
        speed="the same, with an eighth of the bytes",
    ),
    Choice(
        "one-peer-delayed",
        "Machines are often late",
        {"segments": ONE_SEGMENT, "timing": "delayed"},
        DELAY,
        FEW_NODES[2:],
        speed="a step waits for one peer, and only if that is a whole step behind",
    ),
    Choice(
        "one-peer-delayed-int4",
        "The same, and a step hides an eighth of the transfer",
        {"segments": ONE_SEGMENT, "timing": "delayed", "wire_dtype": "int4"},
        DELAY,
        FEW_NODES[2:],
        speed="the same, with an eighth of the bytes",
    ),
    Choice(
        "delayed",
        "High latency on a fast link",
        {"timing": "delayed"},
        DELAY,
        FEW_NODES,
        speed="the next step hides the latency",
    ),
    Choice(
        "delayed-int8",
        "A step hides a quarter of the transfer",
        {"timing": "delayed", "wire_dtype": "int8"},
        DELAY,
        FEW_NODES,
        speed="the next step hides transfer and latency",
    ),
    Choice(
        "sparse",
        "A step no longer hides a quarter of the transfer",
        {"recipe": "sparse"},
        "more steps, most of all with many nodes or small batches, where SGD can diverge",
        FEW_NODES[1:],
        speed="under 1 % of float32's bytes",
    ),
    Choice(
        "delayed-int4",
        "A step hides an eighth of the transfer",
        {"timing": "delayed", "wire_dtype": "int4"},
        DELAY,
        FEW_NODES,
        speed="the same, with half the bytes",
    ),
    Choice(
        "decentralized",
        f"More than {FEW} nodes with stragglers, and SGD with momentum",
        {"recipe": "decentralized"},
        GOSSIP,
        ANY[FEW:],
        speed="a node waits for three peers only",
    ),
)

BFLOAT16 = Choice(
    "bf16",
    "The optimizer magnifies the error of fewer bits",
    {"recipe": "accurate", "bits": 16},
    EXACT,
)

NODE_LOSS = Choice(
    "node-loss",
    "Nodes get lost (fault tolerance): add to any row",
    {},
    EXACT,
    call="python -m gossip_hvd launch",
)


def suitable(nodes: int, *, equal_gradients: bool = False, late: bool = False) -> list[Choice]:
    """The rows for so many nodes.

    Args:
        nodes: how many train together.
        equal_gradients: whether only the rows that all-reduce are wanted.
        late: whether nodes count as late; see ``rule.LATE_WAIT``.
    """
    return [
        row
        for row in CHOICES
        if nodes in row.nodes and (row.method.needs.replicated or not equal_gradients)
        if late or not row.segments
    ]

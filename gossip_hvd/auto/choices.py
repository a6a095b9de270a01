"""The table of choices: the arguments of ``DistributedOptimizer`` that a job or ``plan`` may take.

``recipe="auto"`` chooses among its rows of Crossover-SGD, and ``method="auto"`` also among its rows
of all-reduce. Of two rows that reach the same loss about equally soon, the earlier is preferred. So
fewer bits, which have cost no measurable accuracy, come before fewer peers and a delay, which have.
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


@dataclass(frozen=True)
class Choice:
    """One row of the table.

    Attributes:
        name: a word for it.
        arguments: of ``DistributedOptimizer``.
        nodes: the numbers of nodes for which it is advised.
        more_steps: a factor for the steps that ``steps_needed.py`` gives for its method.
    """

    name: str
    arguments: Mapping[str, Any]
    nodes: range = ANY
    more_steps: float = 1.0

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
        return ", ".join(f"{name}={value!r}" for name, value in self.arguments.items())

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
    Choice("allreduce", {"method": "allreduce"}),
    Choice("default", {"method": "crossover"}, FEW_NODES),
    Choice("accurate", {"recipe": "accurate"}),
    Choice("int8", {"wire_dtype": "int8"}, FEW_NODES),
    Choice("int4", {"wire_dtype": "int4"}, FEW_NODES),
    Choice("accurate-4", {"recipe": "accurate", "bits": 4}),
    Choice("normalized-4", {"recipe": "accurate", "bits": 4, "normalize": True}),
    Choice("five-levels", {"recipe": "accurate", "levels": 5}, more_steps=1.05),
    Choice("one-peer", {"segments": ONE_SEGMENT}, FEW_NODES[2:]),
    Choice("one-peer-int4", {"segments": ONE_SEGMENT, "wire_dtype": "int4"}, FEW_NODES[2:]),
    Choice("one-peer-delayed", {"segments": ONE_SEGMENT, "timing": "delayed"}, FEW_NODES[2:]),
    Choice(
        "one-peer-delayed-int4",
        {"segments": ONE_SEGMENT, "timing": "delayed", "wire_dtype": "int4"},
        FEW_NODES[2:],
    ),
    Choice("delayed", {"timing": "delayed"}, FEW_NODES),
    Choice("delayed-int8", {"timing": "delayed", "wire_dtype": "int8"}, FEW_NODES),
    Choice("sparse", {"recipe": "sparse"}, FEW_NODES[1:]),
    Choice("delayed-int4", {"timing": "delayed", "wire_dtype": "int4"}, FEW_NODES),
)

BFLOAT16 = Choice("bf16", {"recipe": "accurate", "bits": 16})
"""For an optimizer that magnifies the error of fewer bits."""

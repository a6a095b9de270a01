"""The interface of all problems: a model's tensors, its gradients on all nodes, and its score."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from gossip_hvd.buffer.blocks import Segments, blocks_of, layout_of
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.numpy_compat import reshaped_view

Weights = Mapping[str, Array]
"""Several models: the arrays of their tensors by name, each of shape (models, *shape), float32."""


@dataclass(frozen=True, slots=True)
class Score:
    """How good models are on data that no node trains with.

    Attributes:
        losses: of each model, shape (models,).
        accuracies: likewise, from 0 to 1; None for problems without right answers.
    """

    losses: Array
    accuracies: Array | None = None


class Problem(Protocol):
    """Something to learn for a number of nodes that is fixed when it is made."""

    @property
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        """The shape of each tensor of the model, by name; names decide the model's blocks."""

    def start(self) -> Mapping[str, Array]:
        """The first values of each tensor, for all nodes or with one more axis for the node."""

    def gradients(self, weights: Weights, step: int, out: Weights) -> Array:
        """Every node's gradient on its own data of this step.

        Args:
            weights: of all nodes.
            step: counted from 0; decides the samples, so that runs can be compared.
            out: gets the gradients.

        Returns:
            The loss of each node, shape (nodes,).
        """

    def score(self, weights: Weights) -> Score:
        """How good some models are, as many as ``weights`` has."""


def layout_for(problem: Problem, segments: Segments) -> Layout:
    """Where the tensors of a problem's model lie in a row, and its segments.

    Args:
        problem: gives the tensors.
        segments: as in ``DistributedOptimizer``.
    """
    shapes = problem.shapes.items()
    fields = [Field(name, "float32", math.prod(shape), 4, shape=shape) for name, shape in shapes]
    return layout_of(fields, segments, blocks_of)


def tensors(problem: Problem, layout: Layout, rows: Array) -> dict[str, Array]:
    """The tensors of models whose values are the rows of an array; views, not copies."""
    found = {}
    for field, offset in zip(layout.fields, layout.offsets, strict=True):
        start = offset // field.itemsize
        part = rows[:, start : start + field.size]
        found[field.name] = reshaped_view(part, len(rows), *problem.shapes[field.name])
    return found

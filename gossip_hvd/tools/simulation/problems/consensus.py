"""Nothing to learn: nodes start with random values, and one sees how fast they agree."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.tools.simulation.problems.problem import Score, Weights

PARTS = 4
"""Tensors of the model, each a block that may have a peer of its own."""


class Consensus:
    """Normally distributed numbers on each node, and gradients of zero.

    Args:
        nodes: how many.
        seed: of the numbers.
    """

    def __init__(self, nodes: int, *, seed: int = 0) -> None:
        self._nodes, self._seed = nodes, seed
        self.shapes = {f"parts.{i}.x": (16,) for i in range(PARTS)}

    def start(self) -> Mapping[str, Array]:
        """The numbers."""
        random = np.random.default_rng(self._seed)
        return {
            name: random.standard_normal((self._nodes, *shape), np.float32)
            for name, shape in self.shapes.items()
        }

    def gradients(self, weights: Weights, step: int, out: Weights) -> Array:
        """Zeros."""
        for gradient in out.values():
            gradient[...] = 0
        return np.zeros(self._nodes)

    def score(self, weights: Weights) -> Score:
        """Half of the squared distance from zero, the expected mean."""
        return Score(
            sum(0.5 * np.square(x, dtype=np.float64).sum(axis=1) for x in weights.values())
        )

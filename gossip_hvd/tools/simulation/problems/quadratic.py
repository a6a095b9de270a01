"""A convex problem whose solution is known, with noise and differences between nodes as wanted.

    f_i(x) = ½ Σ_k h_k (x_k − b_ik)² ,    gradient  h (x − b_i) + noise · ε ,    ε ~ N(0, 1)

The b_i are normal with the standard deviation ``spread`` around a common b. The mean of all f_i is
least at the mean of all b_i. The curvatures h_k lie between 1/condition and 1.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.tools.simulation.problems.problem import Score, Weights

PARTS = 8
"""The vector is cut into so many tensors, each a block of the model."""


class Quadratic:
    """A quadratic function for each node; see the equation at the top of this module.

    Args:
        nodes: how many.
        elements: length of x.
        noise: standard deviation of the noise in each element of a gradient.
        spread: standard deviation of the nodes' solutions around the common one.
        condition: largest curvature divided by the smallest one.
        seed: of all random numbers.
    """

    def __init__(
        self,
        nodes: int,
        *,
        elements: int = 4096,
        noise: float = 1.0,
        spread: float = 1.0,
        condition: float = 100.0,
        seed: int = 0,
    ) -> None:
        random = np.random.default_rng(seed)
        self._noise, self._seed = np.float32(noise), seed
        sizes = [len(part) for part in np.array_split(np.empty(elements), PARTS)]
        self.shapes = {f"parts.{i}.x": (size,) for i, size in enumerate(sizes) if size}
        self._h, self._b = {}, {}
        for name, shape in self.shapes.items():
            # Curvatures are mixed, so that every part has large and small ones.
            self._h[name] = (condition ** -random.random(shape)).astype(np.float32)
            own = spread * random.standard_normal((nodes, *shape), np.float32)
            self._b[name] = random.standard_normal(shape, np.float32) + own.astype(np.float32)

    def start(self) -> Mapping[str, Array]:
        """All zeros."""
        return {name: np.zeros(shape, np.float32) for name, shape in self.shapes.items()}

    def gradients(self, weights: Weights, step: int, out: Weights) -> Array:
        """The gradients with their noise; the losses are without it."""
        random = np.random.default_rng([self._seed, step])
        losses = np.zeros(len(next(iter(self._b.values()))))
        for name, x in weights.items():
            behind = x - self._b[name]
            np.multiply(behind, self._h[name], out=out[name])
            losses += 0.5 * np.einsum("ij,ij->i", behind, out[name])
            if self._noise:
                out[name][...] += self._noise * random.standard_normal(x.shape, np.float32)
        return losses

    def score(self, weights: Weights) -> Score:
        """How far the mean of all functions is above its least value."""
        losses = np.zeros(len(next(iter(weights.values()))))
        for name, x in weights.items():
            behind = x - self._b[name].mean(axis=0, dtype=np.float64)
            losses += 0.5 * (self._h[name] * behind**2).sum(axis=1)
        return Score(losses)

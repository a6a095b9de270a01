"""Any problem for machines in sites: a site has one model, and averages its machines' gradients.

With S sites of m_s machines, M in all, site s steps with

    g_s = (S / M) Σ over its machines i of ∇f_i(x_s) ,

so that every machine's samples count equally in the mean over sites.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from gossip_hvd.analysis.simulation.problems.problem import Problem, Score, Weights
from gossip_hvd.buffer.mixing import Array


class InSites:
    """A problem whose nodes are sites; the machines keep their data.

    Args:
        problem: made for all machines.
        sizes: the machines of each site, which are consecutive.
    """

    def __init__(self, problem: Problem, sizes: Sequence[int]) -> None:
        self._problem, self._sizes, self.shapes = problem, list(sizes), problem.shapes
        self._firsts = np.cumsum([0, *sizes[:-1]])
        self._scale = np.float32(len(sizes) / sum(sizes))
        self._gradients = {
            name: np.empty((sum(sizes), *shape), np.float32) for name, shape in self.shapes.items()
        }

    def start(self) -> Mapping[str, Array]:
        """If the machines differ at first, a site has the values of its first one."""
        return {
            name: values[self._firsts] if values.ndim > len(self.shapes[name]) else values
            for name, values in self._problem.start().items()
        }

    def gradients(self, weights: Weights, step: int, out: Weights) -> Array:
        """See the equation above; the loss of a site is weighted in the same way."""
        copies = {name: np.repeat(values, self._sizes, axis=0) for name, values in weights.items()}
        losses = self._problem.gradients(copies, step, self._gradients)
        for name, gradients in self._gradients.items():
            out[name][...] = self._averaged(gradients)
        return self._averaged(losses)

    def score(self, weights: Weights) -> Score:
        """That of the problem."""
        return self._problem.score(weights)

    def _averaged(self, values: Array) -> Array:
        sites = np.split(values, self._firsts[1:])
        return np.asarray(self._scale * np.stack([site.sum(axis=0) for site in sites]))

"""Any problem for machines in sites: a site has one model, and averages its machines' gradients.

A site s of m_s machines steps with

    g_s = (c_s / m_s) Σ over its machines i of ∇f_i(x_s) .

Every machine's samples count equally: either the rounds weigh the sites, and c_s = 1, or they
average gradients plainly, and c_s is ``Cluster.gradient_scale``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.tools.simulation.problems.problem import Problem, Score, Weights


class InSites:
    """A problem whose nodes are sites; the machines keep their data.

    Args:
        problem: made for all machines.
        sizes: the machines of each site, which are consecutive.
        scales: c of each site.
    """

    def __init__(self, problem: Problem, sizes: Sequence[int], scales: Sequence[float]) -> None:
        self._problem, self._sizes, self.shapes = problem, list(sizes), problem.shapes
        self._firsts = np.cumsum([0, *sizes[:-1]])
        self._scales = scales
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
        """See the equation above; a site's loss is the mean of its machines'."""
        copies = {name: np.repeat(values, self._sizes, axis=0) for name, values in weights.items()}
        losses = self._problem.gradients(copies, step, self._gradients)
        for name, gradients in self._gradients.items():
            for site, rows in enumerate(np.split(gradients, self._firsts[1:])):
                out[name][site] = rows.sum(axis=0) * (self._scales[site] / len(rows))
        return np.asarray(np.add.reduceat(losses, self._firsts) / self._sizes)

    def score(self, weights: Weights) -> Score:
        """That of the problem."""
        return self._problem.score(weights)

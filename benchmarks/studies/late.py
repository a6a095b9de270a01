"""Why does overlap cost accuracy? A model of all-reduce whose mean arrives one step late.

    v ← μ v + g ;   x ← x − γ v ;   the next gradient is taken at x + γ (g − U Uᵀ g)

So only U Uᵀ g, a small part of the mean gradient g, must arrive before the next forward pass. For
each matrix, U has the k directions of its inputs in which earlier mean gradients were largest. All
nodes can compute it, and know the same point.

``split_allreduce`` builds on this: its directions lie on both sides, and it changes g, not x.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from benchmarks.studies.grid import Claim, Grid
from benchmarks.studies.recipe import RECIPE, WHERE
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.tools.commands.problems import PROBLEMS, choose
from gossip_hvd.tools.commands.simulate import DECAYS, add_arguments
from gossip_hvd.tools.simulation.problems.problem import Problem

MU = 0.9
"""The momentum of SGD, and of the memory of directions."""


class Directions:
    """The largest directions of one tensor's gradients, by one power iteration in each step."""

    def __init__(self, inputs: int, count: int) -> None:
        self._basis = np.linalg.qr(np.random.default_rng(0).normal(size=(inputs, count)))[0]
        self._squares = np.zeros((inputs, inputs))

    def late(self, gradient: Array) -> Array:
        """What the directions so far leave of a gradient; a bias is late only if there are none."""
        if not self._basis.size:
            return gradient
        if gradient.ndim == 1:
            return np.zeros_like(gradient)
        rest: Array = gradient - self._basis @ (self._basis.T @ gradient)
        self._squares = MU * self._squares + gradient @ gradient.T
        self._basis = np.linalg.qr(self._squares @ self._basis)[0]
        return rest


def trained(
    problem: Problem, nodes: int, rates: Sequence[float], timely: int, exact: int
) -> Mapping[str, Array]:
    """The one model after all steps, with ``timely`` directions and ``exact`` first steps."""
    x = {name: values[None].copy() for name, values in problem.start().items()}
    v = {name: np.zeros_like(x[name]) for name in x}
    seen = {name: x[name].copy() for name in x}
    gradients = {name: x[name].repeat(nodes, axis=0) for name in x}
    directions = {name: Directions(shape[0], timely) for name, shape in problem.shapes.items()}
    for step, rate in enumerate(rates):
        problem.gradients(seen, step, gradients)
        for name in x:
            mean = gradients[name].mean(axis=0)
            v[name] = MU * v[name] + mean
            x[name] -= rate * v[name]
            late = directions[name].late(mean)
            seen[name][...] = x[name] if step < exact else x[name] + rate * late
    return x


class Late(Grid):
    """A grid whose runs take the arguments of ``simulate``, ``--timely`` and ``--exact``."""

    def run(self, key: str) -> Any:
        """Train the model above; all-reduce is the simulator's."""
        parser = argparse.ArgumentParser()
        add_arguments(parser)
        parser.add_argument("--timely", type=int)
        parser.add_argument("--exact", type=int)
        given = parser.parse_args(key.split())
        if given.timely is None:
            return super().run(key)
        choose(given)
        problem, decay = PROBLEMS[given.problem].make(given), DECAYS[given.decay]
        rates = [given.rate * decay(step / given.steps) for step in range(given.steps)]
        score = problem.score(trained(problem, given.nodes, rates, given.timely, given.exact))
        assert score.accuracies is not None
        found = {"loss": score.losses, "merged_accuracy": score.accuracies}
        return {name: [round(float(values[0]), 4)] for name, values in found.items()}


TIMELY = {
    "nothing in time": "--timely 0 --exact 25",
    "one direction in time": "--timely 1 --exact 25",
    "four directions in time": "--timely 4 --exact 25",
}

LATE = Late(
    title="Where overlap loses accuracy",
    about="The task of [accuracy against bits](#accuracy-against-bits). After 25 steps of "
    "all-reduce the mean gradient arrives one step late, except for the biases and, in each "
    "matrix, a few directions: those of its inputs in which earlier gradients were largest. With "
    "four directions a step waits for 210 of 6,634 values. This is a model in float32; "
    "[`split_allreduce`](../../docs/reference/methods.md#split_allreduce) "
    "is the method that is built on it.",
    common=RECIPE.common,
    rate=RECIPE.rate,
    tuning=RECIPE.tuning,
    one_rate=True,
    conditions=RECIPE.conditions,
    methods={"all-reduce": "--method allreduce", **TIMELY},
    claims=tuple(
        Claim(
            f"With {name}, a late mean costs at most 0.3 points.",
            (name, WHERE),
            ("all-reduce", WHERE),
            -0.3,
        )
        for name in TIMELY
    ),
)

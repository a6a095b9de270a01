"""Trains simulated nodes on a problem, and measures how good and how alike they become."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.tools.simulation.lr_correction import SimulatedCorrection
from gossip_hvd.tools.simulation.optimizers import Optimizer
from gossip_hvd.tools.simulation.problems.problem import Problem, Score, tensors
from gossip_hvd.tools.simulation.vector import VectorSimulation

REPLICAS = 4
"""How many nodes' models are tested; testing all would take longer than training."""


@dataclass(frozen=True)
class Point:
    """What was measured after some steps.

    Attributes:
        step: how many steps have been made.
        loss: of training, the mean over nodes and over all steps since the last point.
        merged_loss: of the mean model, on data that no node trains with.
        merged_accuracy: likewise, from 0 to 1; NaN for problems without right answers.
        replica_loss: the mean over up to ``REPLICAS`` nodes of their own models' losses.
        replica_accuracy: likewise.
        disagreement: Ξ = √((1/n) Σᵢ ‖xᵢ − x̄‖²).
        sent: bytes that a node has sent so far, the mean over nodes.
        seconds: modelled time until the last node is here; NaN without a clock.
        clipped: the share of all nodes' steps so far whose gradient was clipped; NaN without
            clipping.
        predicted: the share that was sent during backward as a prediction; likewise.
    """

    step: int
    loss: float
    merged_loss: float
    merged_accuracy: float
    replica_loss: float
    replica_accuracy: float
    disagreement: float
    sent: float
    seconds: float
    clipped: float = math.nan
    predicted: float = math.nan


class SimulatedTraining:
    """One run of a method on a problem.

    Args:
        simulation: the nodes; its layout is that of the problem's model.
        problem: gives gradients and scores.
        optimizer: makes the local steps.
        rate: the learning rate of each step, by its number.
        lr_correction: whether to multiply that rate by the measured factor, as a real job would.
    """

    def __init__(
        self,
        simulation: VectorSimulation,
        problem: Problem,
        optimizer: Optimizer,
        rate: Callable[[int], float],
        *,
        lr_correction: bool = False,
    ) -> None:
        self.simulation, self._problem = simulation, problem
        self._optimizer, self._rate = optimizer, rate
        self._weights = self._tensors(simulation.values())
        self._gradients = self._tensors(simulation.values(GRADIENTS))
        for name, values in problem.start().items():
            self._weights[name][...] = values
        self._correction = None
        if lr_correction and simulation.method.needs.has_local_steps:
            model = simulation.layout, problem.shapes
            rounds = simulation.rounds
            self._correction = SimulatedCorrection(
                *model, optimizer, rounds.shares, is_limited=rounds.drift_correction.limits_factor
            )

    @property
    def lr_factor(self) -> float:
        """The factor that ``lr_correction`` has measured; 1 without that option."""
        return self._correction.factor if self._correction else 1.0

    def run(self, steps: int, every: int) -> Iterator[Point | None]:
        """Make steps; yields a point after each ``every`` steps and at the end, else None."""
        losses = []
        for step in range(steps):
            losses.append(self._step(step))
            done = step + 1
            if done % every and done < steps:
                yield None
            else:
                yield self._measured(done, float(np.mean(losses)))
                losses.clear()

    def _step(self, step: int) -> float:
        simulation, gradients = self.simulation, self.simulation.values(GRADIENTS)
        is_local = simulation.method.when(step) == "step"
        correction = self._correction if is_local else None
        self._optimizer.lr_factor = correction.factor if correction else 1.0
        rate = self._rate(step) * self._optimizer.lr_factor
        losses = self._problem.gradients(self._weights, step, self._gradients)
        unclipped = correction.sample(gradients) if correction else gradients

        def local_step(arrays: Mapping[str, Array]) -> None:
            before = correction.sample(arrays[WEIGHTS]) if correction else arrays[WEIGHTS]
            self._optimizer.step(arrays, rate)
            if correction:
                correction.end_step(step + 1, unclipped, before, arrays)

        clips = simulation.predictor.limit is not None
        simulation.train(
            lambda _: gradients,
            local_step,
            rate,
            losses.tolist(),
            (lambda arrays: copy(self._optimizer).step(arrays, rate)) if clips else None,
        )
        return float(losses.mean())

    def _measured(self, step: int, loss: float) -> Point:
        values, mean = self.simulation.values(), self.simulation.mean()
        chosen = values[:: math.ceil(len(values) / REPLICAS)]
        merged = self._score(mean[None])
        replicas = merged if (chosen == mean).all() else self._score(chosen)
        clock, predictor = self.simulation.rounds.clock, self.simulation.predictor
        counts = () if predictor.limit is None else (predictor.clipped, predictor.predicted)
        return Point(
            step,
            loss,
            float(merged.losses.mean()),
            _accuracy(merged),
            float(replicas.losses.mean()),
            _accuracy(replicas),
            self.simulation.disagreement(),
            float(self.simulation.sent.mean()),
            math.nan if clock is None else float(clock.now.max()),
            *(float(count.mean()) / step for count in counts),
        )

    def _score(self, rows: Array) -> Score:
        return self._problem.score(self._tensors(rows))

    def _tensors(self, rows: Array) -> dict[str, Array]:
        return tensors(self._problem, self.simulation.layout, rows)


def _accuracy(score: Score) -> float:
    return math.nan if score.accuracies is None else float(score.accuracies.mean())

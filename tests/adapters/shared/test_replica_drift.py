"""The measure of drift is quiet in healthy gossip, and finds a rate that only all-reduce bears."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.auto.guards.drift import LIMIT, DriftMeter
from gossip_hvd.auto.sampling.gathering import PERIOD
from gossip_hvd.auto.sampling.samples import GRADIENT, RESOLUTION, UPDATE, WEIGHTS
from gossip_hvd.buffer.sampling import VALUES
from gossip_hvd.methods import Crossover
from gossip_hvd.simulate import Simulation

NODES, SIZE = 4, 2 * VALUES


def sgd(momentum):
    velocity = np.zeros((NODES, SIZE))

    def direction(gradient):
        velocity[...] = momentum * velocity + gradient
        return velocity

    return direction


def adam():
    mean, squares = sgd(0.9), sgd(0.99)
    return lambda gradient: mean(gradient) / np.sqrt(squares(gradient**2))


def first_alarm(direction, rates, timing, *, used=1.0, **options):
    """Gossip on a noisy quadratic of curvature 1; return the step of the first alarm, or 0.

    A node's batch has a gradient for the part ``used`` of the values.
    """
    simulation = Simulation.of_vector(NODES, Crossover(), SIZE, timing=timing, **options)
    meter, random = DriftMeter(), np.random.default_rng(0)
    for step, rate in enumerate(rates, 1):
        weights = simulation.nodes()
        gradient = weights - 1 + random.normal(size=weights.shape)
        gradient *= random.random(weights.shape) < used
        update = -rate * direction(gradient)
        if step % PERIOD == 0:
            values = np.zeros((NODES, 2, RESOLUTION + 1, VALUES))
            for row, one in {GRADIENT: gradient, UPDATE: update, WEIGHTS: weights + update}.items():
                values[:, :, row] = one.reshape(NODES, 2, VALUES)
            if meter.add_sample(values) > LIMIT:
                return step
        simulation.step(lambda node, own, update=update: np.add(own, update[node], out=own))
    return 0


SCHEDULE = np.concatenate([np.linspace(0, 1, 47), np.geomspace(0.1, 1e-7, 49)])
"""A warm-up, a sudden drop at a sampled step, and a decay to nothing."""


@pytest.mark.parametrize("timing", ["atc", "awc"])
def test_healthy_training_is_no_drift(timing):
    assert not first_alarm(sgd(0.9), 0.1 * SCHEDULE, timing)
    assert not first_alarm(adam(), 0.1 * SCHEDULE, timing, wire_dtype="bfloat16")
    assert not first_alarm(sgd(0.0), [0.5] * 96, timing, used=0.02)


def test_a_rate_that_only_the_delay_makes_unstable_is_found():
    assert not first_alarm(sgd(0.0), [1.6] * 64, "atc")
    assert 0 < first_alarm(sgd(0.0), [1.6] * 64, "awc") <= 3 * PERIOD

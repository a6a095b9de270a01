"""The measure of drift is quiet in healthy gossip, and finds too high a rate before the loss."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.auto.guards.drift import DriftMeter
from gossip_hvd.auto.sampling.gathering import FIRST_OF_GOSSIP, PERIOD
from gossip_hvd.auto.sampling.samples import GRADIENT, RESOLUTION, UPDATE, WEIGHTS
from gossip_hvd.auto.tuner import ALARM
from gossip_hvd.buffer.sampling import VALUES
from gossip_hvd.methods import Crossover
from gossip_hvd.simulate import VectorSimulation

NODES, TENSORS = 4, 4
SIZE = TENSORS * VALUES

FLAT = np.tile(np.geomspace(1, 0.01, VALUES), TENSORS)
"""Curvatures of which most are small, as in a network."""

LABEL_NOISE = 32.0
"""The loss of the best model. A batch of 64 rows then has the noise that ``gossip`` gives it."""


def sgd(momentum):
    velocity = np.zeros((NODES, SIZE))

    def direction(gradient):
        velocity[...] = momentum * velocity + gradient
        return velocity

    return direction


def adam():
    mean, squares = sgd(0.9), sgd(0.99)
    return lambda gradient: mean(gradient) / np.sqrt(squares(gradient**2))


def gossip(direction, rates, timing, *, curvature=FLAT, noise=None, used=1.0, **options):
    """Gossip on a noisy quadratic; return the step of the first alarm or 0, and the nodes' losses.

    A node's batch has a gradient for the part ``used`` of the values.
    """
    simulation = VectorSimulation.of_vector(NODES, Crossover(), SIZE, timing=timing, **options)
    meter, random, alarm, losses = DriftMeter(), np.random.default_rng(0), 0, []
    weights = simulation.values()[:, :SIZE]
    weights[...] = 1
    noise = np.sqrt(curvature / np.sum(curvature)) if noise is None else noise
    for step, rate in enumerate(rates, 1):
        losses.append(LABEL_NOISE + np.mean(curvature * (weights - 1) ** 2) * SIZE / 2)
        gradient = curvature * (weights - 1) + noise * random.normal(size=weights.shape)
        gradient *= random.random(weights.shape) < used
        update = -rate * direction(gradient)
        if step % PERIOD == 0 or step in FIRST_OF_GOSSIP:
            values = np.zeros((NODES, TENSORS, RESOLUTION + 1, VALUES))
            for row, one in {GRADIENT: gradient, UPDATE: update, WEIGHTS: weights + update}.items():
                values[:, :, row] = one.reshape(NODES, TENSORS, VALUES)
            alarm = alarm or step * bool(meter.add_sample(values))
        simulation.train(np.zeros_like, lambda _, by=update: np.add(weights, by, out=weights))
    return alarm, np.array(losses) / LABEL_NOISE


SCHEDULE = np.concatenate([np.linspace(0, 1, 47), np.ones(200), np.geomspace(0.1, 1e-7, 49)])
"""A warm-up, a sudden drop at a sampled step, and a decay to nothing."""


@pytest.mark.parametrize("timing", ["atc", "awc"])
def test_healthy_training_is_no_drift(timing):
    assert not gossip(sgd(0.0), 0.4 * SCHEDULE, timing)[0]
    assert not gossip(sgd(0.9), 0.1 * SCHEDULE, timing)[0]
    assert not gossip(adam(), 0.02 * SCHEDULE, timing, wire_dtype="bfloat16")[0]
    assert not gossip(sgd(0.0), 0.5 * SCHEDULE, timing, used=0.02)[0]


def test_tensors_that_only_a_penalty_moves_are_no_drift():
    values, meter = np.zeros((NODES, TENSORS, RESOLUTION + 1, VALUES)), DriftMeter()
    random = np.random.default_rng(0)
    for _ in range(8):
        values[:, :, WEIGHTS] = random.normal(1, 1e-3, (NODES, TENSORS, VALUES))
        values[:, :, GRADIENT] = 1e-4 * values[:, :, WEIGHTS]
        values[:, 0, GRADIENT] = random.normal(size=(NODES, VALUES))
        assert not meter.add_sample(values)


def test_a_rate_that_only_the_delay_makes_unstable_is_found_in_the_first_steps():
    steep = {"curvature": np.ones(SIZE)}
    assert gossip(sgd(0.0), [1.4] * 64, "atc", **steep)[1].max() < 1.2
    alarm, losses = gossip(sgd(0.0), [1.4] * 64, "awc", **steep)
    assert alarm in FIRST_OF_GOSSIP
    assert losses[alarm] < 1.3
    assert losses[-1] > 10


def test_a_rising_rate_is_found_so_early_that_gossip_ends_before_the_loss_shows_it():
    alarm, losses = gossip(sgd(0.0), np.linspace(0, 1.6, 300), "awc", curvature=np.ones(SIZE))
    assert alarm > 100
    assert losses[: alarm + 2 * ALARM].max() < 1.1
    assert losses[-1] > 10


def test_a_steep_direction_that_is_a_small_part_of_the_distance_is_found():
    curvature = np.where(np.arange(SIZE) % VALUES, 1e-3, 1.0)
    values, meter = np.zeros((NODES, TENSORS, RESOLUTION + 1, VALUES)), DriftMeter()
    random, signs = np.random.default_rng(0), []
    for noise in (1.0, 1.0, 1.0, 1.0, 0.02, 0.02, 0.02, 0.02):
        weights = random.normal(size=(NODES, SIZE))
        gradients = curvature * (weights - weights.mean(axis=0))
        gradients += noise * random.normal(size=weights.shape)
        for row, one in {GRADIENT: gradients, WEIGHTS: weights}.items():
            values[:, :, row] = one.reshape(NODES, TENSORS, VALUES)
        signs.append(meter.add_sample(values))
    assert not any(signs[:4])
    assert "times the noise" in signs[-1]

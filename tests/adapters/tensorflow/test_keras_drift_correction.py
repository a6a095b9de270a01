"""``drift_correction`` under Keras has the values of the simulation."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest
from any_keras import keras
from rank import Rank
from ranks import Job, on_ranks
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.adapter.variables.front import training_of
from gossip_hvd.methods import Crossover
from gossip_hvd.methods.plan import VARIANCE
from gossip_hvd.simulate import VectorSimulation
from gossip_hvd.tools.simulation.optimizers import Adam

pytestmark = pytest.mark.oldest

GRAPH = [Job(2, adapter="tensorflow")]
WIDTH, STEPS = 32, 9


@on_ranks(GRAPH if KERAS_2 else [*GRAPH, Job(2, adapter="keras-torch")])
def test_fit_shares_the_second_moment_and_copies_it_only_then(me: Rank) -> None:
    gradients = np.random.default_rng(0).normal(0.3, 1, (STEPS, 2, WIDTH * WIDTH)).astype("f4")
    how = {"timing": "delayed", "drift_correction": True}
    dense = keras.layers.Dense(WIDTH, use_bias=False, kernel_initializer="zeros")
    model = keras.Sequential([keras.Input((WIDTH,)), dense])
    optimizer = hvd.DistributedOptimizer(keras.optimizers.Adam(0.01, epsilon=1e-12), **how)
    in_one_call = 3 if me.job.adapter == "tensorflow" else 1
    model.compile(optimizer, lambda y, output: y * output, steps_per_execution=in_one_call)
    # The gradient of the kernel is y.
    x = np.tile(WIDTH * WIDTH * np.eye(WIDTH, dtype="f4"), (STEPS, 1))
    y, first = gradients[:, me.rank].reshape(x.shape), 3 * WIDTH
    unmerged = {
        "shuffle": False,
        "verbose": 0,
        "callbacks": [hvd.callbacks.GossipCallback(merge=None)],
    }
    model.fit(x[:first], y[:first], WIDTH, **unmerged)
    memory = training_of(optimizer.gossip)._memory
    with mock.patch.object(memory, "load", wraps=memory.load) as load:
        model.fit(x[first:], y[first:], WIDTH, **unmerged)
    assert sum(VARIANCE in call.args[0] for call in load.call_args_list) == 3  # Steps 4, 7, 8.

    adam = Adam(epsilon=1e-12)
    simulation = VectorSimulation.of_vector(2, Crossover(), WIDTH**2, slots=adam.slots, **how)
    for step in gradients:
        simulation.train(lambda _, step=step: step, lambda arrays: adam.step(arrays, 0.01))
    second = optimizer._velocities[0].numpy().ravel()
    np.testing.assert_allclose(second, simulation.values(VARIANCE)[me.rank], rtol=0.01)
    weights = dense.kernel.numpy().ravel()
    np.testing.assert_allclose(weights, simulation.values()[me.rank], atol=1e-4)
    optimizer.gossip.drain()

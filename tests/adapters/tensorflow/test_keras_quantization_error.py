"""Under Keras and with a gradient tape, too few bits are mended, or warned of if named."""

from __future__ import annotations

import numpy as np
import pytest
from any_keras import keras
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from warned import warned
from which_keras import KERAS_2

import gossip_hvd.keras as hvd

pytestmark = pytest.mark.oldest

GRAPH = [Job(2, adapter="tensorflow")]
BOTH = GRAPH if KERAS_2 else [*GRAPH, Job(2, adapter="keras-torch")]
ROWS, STEPS = 16, 10


def regression(me):
    """Return a model and data in which every 16th target is 100 times as large as the others."""
    keras.utils.set_random_seed(0)
    inputs, targets = np.random.default_rng(me.rank).normal(size=(2, ROWS * STEPS, 64))
    targets[:, ::16] *= 100
    model = keras.Sequential([keras.Input((64,)), keras.layers.Dense(64)])
    return model, inputs.astype(np.float32), targets.astype(np.float32)


@on_ranks(BOTH)
def test_fit_warns_unless_it_normalizes(me: Rank) -> None:
    for options, words in (({"bits": 4}, ["too coarse for this model"]), ({"levels": 5}, [])):
        model, inputs, targets = regression(me)
        optimizer = hvd.DistributedOptimizer(keras.optimizers.Adam(), recipe="accurate", **options)
        model.compile(optimizer, "mse")
        with warned(me, *words):
            model.fit(inputs, targets, batch_size=ROWS, shuffle=False, verbose=0)
        assert len({*me.gather(model.get_weights()[0].tobytes())}) == 1


@on_ranks(BOTH)
def test_fit_sends_a_harmed_kernel_exactly_if_the_job_has_chosen_its_bits(me: Rank) -> None:
    def kernel(**options):
        model, inputs, targets = regression(me)
        model.compile(hvd.DistributedOptimizer(keras.optimizers.Adam(), **options), "mse")
        model.fit(inputs, targets, batch_size=ROWS, shuffle=False, verbose=0)
        return model.get_weights()[0]

    with scripted({0: "accurate-4"}), warned(me):
        np.testing.assert_allclose(kernel(method="auto"), kernel(method="allreduce"), atol=1e-6)


@on_ranks(GRAPH)
def test_a_tape_warns(me: Rank) -> None:
    import tensorflow as tf

    import gossip_hvd.tensorflow as tapes

    (model, inputs, targets), optimizer = regression(me), keras.optimizers.Adam()

    @tf.function
    def step(x, y):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean((model(x) - y) ** 2)
        tape = tapes.DistributedGradientTape(tape, recipe="accurate", bits=4)
        variables = model.trainable_variables
        optimizer.apply_gradients(zip(tape.gradient(loss, variables), variables, strict=True))

    with warned(me, "too coarse for this model"):
        for batch in zip(np.split(inputs, STEPS), np.split(targets, STEPS), strict=True):
            step(*batch)

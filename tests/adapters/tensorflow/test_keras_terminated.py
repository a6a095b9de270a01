"""After SIGTERM, loops of TensorFlow and Keras stop between two iterations."""

from __future__ import annotations

import shutil
import tempfile

import numpy as np
import pytest
from any_keras import keras
from rank import Rank
from ranks import Job, on_ranks
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.job import session


def agree_on(reduction):
    session.current().terminator.hear(0, {"kind": "until", "step": reduction})


@pytest.mark.extended
@pytest.mark.slow
@on_ranks([Job(2, adapter="tensorflow"), Job(2, "auto", 2, "tensorflow")], bare=True)
def test_a_custom_loop_stops_when_its_iteration_is_complete(me: Rank) -> None:
    import tensorflow as tf

    import gossip_hvd.tensorflow as hvd

    def stops_with(by_tape, compiled):
        """As a GAN: two steps of one variable, one of the other, and a counter."""
        counts, saved = [0, 0, 0], []
        hvd.init(node_size=me.job.node_size)
        hvd.on_terminate(lambda: saved.extend([*counts, *(int(o.iterations) for o in optimizers)]))
        agree_on(4)
        weights = [tf.Variable([1.0 + me.node], name=name) for name in "ab"]
        wrap = (lambda one: one) if by_tape else hvd.DistributedOptimizer
        optimizers = [wrap(keras.optimizers.SGD(0.1)) for _ in weights]

        def step(i):
            with tf.GradientTape() as tape:
                loss = tf.reduce_sum(weights[i] * weights[i])
            tape = hvd.DistributedGradientTape(tape) if by_tape else tape
            optimizers[i].apply_gradients([(tape.gradient(loss, weights[i]), weights[i])])

        def train(step):
            for _ in range(5):
                for _ in range(2):
                    step(0)
                    counts[0] += 1
                step(1)
                counts[1] += 1
                counts[2] += 1

        for optimizer, weight in zip(optimizers, weights, strict=True):
            optimizer.build([weight])
        with pytest.raises(SystemExit, match="143"):
            train(tf.function(step) if compiled else step)
        hvd.shutdown()
        return saved

    for way in ((True, False), (True, True), (False, True)):
        assert stops_with(*way) == [4, 2, 2, 4, 2], way


@pytest.mark.extended
@pytest.mark.release(except_rows="2x1-auto-keras-torch")
@pytest.mark.slow
@on_ranks([Job(2, adapter="tensorflow"), Job(2, adapter="keras-torch")], bare=True)
def test_fit_resumes_inside_an_epoch_to_the_bit(me: Rank) -> None:
    x = np.random.default_rng(me.rank).standard_normal((8, 3)).astype("float32")

    def fitted(folder, last=None):
        hvd.init(node_size=1)
        keras.utils.set_random_seed(0)
        # Keras 2 keeps the random state of dropout in no variable.
        dropout = keras.layers.Dropout(0.0 if KERAS_2 else 0.3, seed=1)
        layers = [keras.Input((3,)), dropout, keras.layers.Dense(1)]
        model = keras.Sequential(layers)
        model.compile(hvd.DistributedOptimizer(keras.optimizers.Adam(0.1), timing="awc"), "mse")
        callbacks = [
            keras.callbacks.LearningRateScheduler(lambda _, rate: 0.5 * float(rate)),
            hvd.callbacks.GossipCheckpoint(folder, every=99, on_terminate=True),
        ]
        if last:
            agree_on(last)
        try:
            options = {"batch_size": 2, "epochs": 3, "shuffle": False, "verbose": 0}
            losses = model.fit(x, x[:, :1], callbacks=callbacks, **options).history["loss"]
            return losses[-2:], [one.tolist() for one in model.get_weights()]
        finally:
            hvd.shutdown()

    folder = me.gather(None if me.rank else tempfile.mkdtemp())[0]
    whole = fitted(f"{folder}/whole")
    for last in (7, 8):  # in the middle of an epoch, and its last batch
        with pytest.raises(SystemExit, match="143"):
            fitted(f"{folder}/{last}", last)
        assert fitted(f"{folder}/{last}") == whole, last
    me.settle()
    shutil.rmtree(folder, ignore_errors=True)

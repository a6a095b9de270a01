"""A merge averages moving statistics and frozen weights, and copies rank 0's codebook."""

from __future__ import annotations

import shutil
import tempfile

import numpy as np
import pytest
from any_keras import keras
from keras_models import BOTH, FEATURES, LAYERS, compiled, data, on
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd
from gossip_hvd.tensorflow.keras.callbacks.checkpoint import finished_fits

CODES = np.arange(8, dtype="float32").reshape(4, 2)


class Book(LAYERS.Layer):
    def __init__(self, values):
        super().__init__()
        self.codes = self.add_weight(name="codes", shape=values.shape, trainable=False)
        self.codes.assign(values)

    def call(self, x):
        return x


def model_of(rank, *more):
    """Every rank has the same codes in another order."""
    book, norm, frozen = Book(np.roll(CODES, rank, 0)), LAYERS.BatchNormalization(), LAYERS.Dense(4)
    layers = [book, norm, frozen, *more, LAYERS.Dense(3)]
    model = keras.Sequential([LAYERS.Input((FEATURES,)), *layers])
    frozen.trainable = False
    for variable in (norm.moving_mean, frozen.bias):
        variable.assign(np.full(variable.shape, rank, "float32"))
    return model


def assert_merged(model):
    book, norm, frozen = model.layers[:3]
    np.testing.assert_array_equal(book.codes.numpy(), CODES)
    np.testing.assert_allclose(norm.moving_mean.numpy(), 0.5, atol=0.05)
    np.testing.assert_array_equal(frozen.bias.numpy(), 0.5)


@on_ranks(on(BOTH, [Job(2)]))
def test_each_kind_of_non_trainable_weight_is_merged_by_its_rule(me: Rank) -> None:
    cache = Book(np.ones(3 + me.rank, "float32"))
    model = model_of(me.rank, cache)
    hvd.average_variables(model.variables)
    assert_merged(model)
    assert cache.codes.numpy().tolist() == [1] * (3 + me.rank)
    asked = Book(CODES + me.rank)
    hvd.average_variables(asked.weights)
    np.testing.assert_array_equal(asked.codes.numpy(), CODES + 0.5)


@pytest.mark.extended
@on_ranks(on(BOTH[:1], [Job(2)]), bare=True)
def test_the_callback_and_a_restore_on_other_nodes_keep_a_codebook(me: Rank) -> None:
    folder = me.gather(tempfile.mkdtemp() if me.rank == 0 else None)[0]
    for node_size in (1, 2):  # The second job only restores.
        hvd.init(node_size=node_size)
        model = model_of(me.rank if node_size == 1 else 3)
        compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.0)), model, run_eagerly=True)
        callbacks = [hvd.callbacks.GossipCheckpoint(folder)]
        callbacks += [hvd.callbacks.GossipCallback()] * (node_size == 1)
        model.fit(*data(me.rank), epochs=1, verbose=0, callbacks=callbacks)
        assert_merged(model)
        hvd.shutdown()
        finished_fits.clear()  # as in another process
    me.gather(None)
    shutil.rmtree(folder, ignore_errors=True)

"""Keras in a job whose nodes are sites of different sizes."""

from __future__ import annotations

import shutil
import tempfile

import numpy as np
import pytest
from any_keras import keras
from keras_models import BOTH, assert_nodes_agree, on, small, trained, values
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd

SITES = on(BOTH, [Job(3, sites="1;0,2")])
SLOPES = (1.0, -5.0, 3.0)


@pytest.mark.extended
@pytest.mark.release(except_rows="3x1-auto-keras-torch")
@on_ranks(SITES)
def test_every_rank_counts_equally_in_steps_and_merges(me: Rank) -> None:
    """Each step of Adam is −1 in the site of two ranks, and +1 in the other."""
    for kind, options, step in (
        (keras.optimizers.Adam, {}, -1 / 3),
        (keras.optimizers.Adam, {"method": "sgp", "timing": "delayed"}, -1 / 3),
        (keras.optimizers.Adam, {"method": "gossip_pga", "period": 2}, -1 / 3),
        (keras.optimizers.SGD, {"method": "gossipgrad"}, -np.mean(SLOPES)),
        (keras.optimizers.SGD, {"recipe": "accurate"}, -np.mean(SLOPES)),
        (keras.optimizers.SGD, {"recipe": "decentralized"}, -np.mean(SLOPES)),
    ):
        layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((1,)), layer])
        optimizer = hvd.DistributedOptimizer(kind(1.0), **options)
        model.compile(optimizer, loss=lambda _, y: y, run_eagerly=True)
        for _ in range(3):
            model.train_on_batch(np.full((1, 1), SLOPES[me.rank], "float32"), np.zeros((1, 1)))
        optimizer.gossip.drain()
        assert_nodes_agree(me, model)
        hvd.average_variables(model.weights)
        atol = 0.05 if options.get("recipe") == "accurate" else 1e-3
        np.testing.assert_allclose(values(model), 3 * step, atol=atol, err_msg=f"{options}")


@on_ranks(SITES)
def test_broadcasts_and_means_of_what_is_not_gossiped(me: Rank) -> None:
    model = keras.Sequential([keras.Input((40,)), keras.layers.Dense(40)])
    for action, expected in (
        (lambda: hvd.broadcast_variables(model.weights, 2), SLOPES[2]),
        (lambda: hvd.average_variables(model.weights), np.mean(SLOPES)),
    ):
        model.set_weights([np.full_like(one, SLOPES[me.rank]) for one in model.get_weights()])
        action()
        np.testing.assert_allclose(values(model), expected, rtol=1e-6)
    assert hvd.broadcast_object([me.rank] * 2000, 1) == [1] * 2000


@pytest.mark.extended
@on_ranks(SITES[1:])
def test_fit_resumes_from_a_disk_in_each_site(me: Rank) -> None:
    folder = me.gather(tempfile.mkdtemp() if me.rank == 0 else None)[0]

    def fitted(epochs, *callbacks):
        optimizer = hvd.DistributedOptimizer(keras.optimizers.Adam(0.05))
        return values(trained(me, optimizer, small(), epochs=epochs, callbacks=callbacks))

    first = fitted(1, hvd.callbacks.GossipCheckpoint(f"{folder}/site{hvd.node()}"))
    seen = []
    note = keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, _: seen.append(epoch))
    resumed = fitted(2, note, hvd.callbacks.GossipCheckpoint(f"{folder}/site{hvd.node()}"))
    assert seen == [1]
    assert (resumed != first).any()
    np.testing.assert_array_equal(resumed, fitted(2))
    me.gather(None)
    if me.rank == 0:
        shutil.rmtree(folder)

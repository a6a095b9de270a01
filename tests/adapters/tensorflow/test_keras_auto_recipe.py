"""``recipe="auto"`` on real ranks under Keras."""

from __future__ import annotations

import numpy as np
import pytest
from any_keras import keras
from rank import Rank
from ranks import Job, on_ranks
from slow_link import late_machines, slow_link

import gossip_hvd.keras as hvd
from gossip_hvd.auto.policy import TRIAL


@pytest.mark.extended
@on_ranks([Job(2, adapter="tensorflow")])
def test_fit_changes_timing_and_wire_on_a_slow_link(me: Rank) -> None:
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((64,)), keras.layers.Dense(64), keras.layers.Dense(64)])
    inputs = np.random.default_rng(me.rank).normal(size=(8 * (TRIAL + 4), 64)).astype(np.float32)
    with slow_link(1.0, 8.0) as told:
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.5), recipe="auto")
        model.compile(optimizer, "mse")
        before = float(np.mean((model(inputs) - inputs) ** 2))
        model.fit(inputs, inputs, batch_size=8, verbose=0)
    assert any("pass timing='delayed', wire_dtype='int4' in place" in one for one in told)
    assert optimizer.gossip.bytes_sent < (TRIAL + 2.5) * optimizer.gossip.layout.nbytes
    hvd.average_variables(model.weights)
    assert float(np.mean((model(inputs) - inputs) ** 2)) < 0.8 * before
    assert np.array_equal(*me.gather(model.get_weights()[0]))


@pytest.mark.extended
@on_ranks([Job(4, adapter="tensorflow")])
def test_fit_takes_one_peer_against_late_machines(me: Rank) -> None:
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(8), keras.layers.Dense(8)])
    inputs = np.random.default_rng(me.rank).normal(size=(8 * 2 * TRIAL, 8)).astype(np.float32)
    with late_machines("jitter") as told:
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.2), recipe="auto")
        model.compile(optimizer, "mse")
        before = float(np.mean((model(inputs) - inputs) ** 2))
        model.fit(inputs, inputs, batch_size=8, verbose=0)
    assert any("pass segments='one', timing='delayed' in place" in one for one in told)
    hvd.average_variables(model.weights)
    assert float(np.mean((model(inputs) - inputs) ** 2)) < 0.8 * before

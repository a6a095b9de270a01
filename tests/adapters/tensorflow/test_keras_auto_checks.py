"""The checks of ``method="auto"`` under Keras last as long as the job."""

from __future__ import annotations

import numpy as np
import pytest
from any_keras import keras
from findings import findings
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.auto.findings import DATA_SKEW, RARE_ROWS, SHUFFLED_DATA

pytestmark = pytest.mark.oldest

GRAPH = [Job(2, adapter="tensorflow")]
BOTH = GRAPH if KERAS_2 else [*GRAPH, Job(2, adapter="keras-torch")]
ROWS = 16


def fit(layers, optimizer, inputs, targets):
    model = keras.Sequential(layers)
    model.compile(hvd.DistributedOptimizer(optimizer, method="auto"), "mse")
    model.fit(inputs, targets, batch_size=ROWS, shuffle=False, verbose=0)


@on_ranks(BOTH)
def test_the_verdict_comes_in_a_late_all_reduce_and_later_skew_is_found(me: Rank) -> None:
    keras.utils.set_random_seed(0)
    random = np.random.default_rng(me.rank)
    inputs = random.normal(size=(ROWS * 160, 32)).astype(np.float32)
    inputs[ROWS * 70 :] += random.normal(size=32)
    layers = [keras.Input((32,)), *(keras.layers.Dense(32) for _ in range(3))]
    with scripted({1: "host", 30: "allreduce", 44: "gossip"}), findings() as found:
        fit(layers, keras.optimizers.Adam(1e-4), inputs, inputs)
    assert me.rank or 30 < found[SHUFFLED_DATA] <= 39, found
    assert me.rank or 70 < found[DATA_SKEW] <= 70 + 85, found


@on_ranks(BOTH)
def test_rows_that_become_rare_under_gossip_are_found(me: Rank) -> None:
    keras.utils.set_random_seed(0)
    random = np.random.default_rng(me.rank)
    words = random.integers(1000, size=(ROWS * 60, 1), dtype=np.int32)
    words[: ROWS * 20] %= 4
    table = keras.layers.Embedding(1000, 4)
    layers = [keras.Input((1,), dtype="int32"), table, keras.layers.Flatten()]
    with scripted({1: "allreduce", 12: "gossip"}), findings() as found:
        fit(layers, keras.optimizers.Adam(), words, np.ones((len(words), 4), np.float32))
    assert me.rank or 20 < found[RARE_ROWS] <= 20 + 36, found

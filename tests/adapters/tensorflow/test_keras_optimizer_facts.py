"""An optimizer of Keras is known by what it does, whatever the name of its class."""

from __future__ import annotations

import numpy as np
import pytest
from any_keras import keras
from findings import findings
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted

import gossip_hvd.keras as hvd
from gossip_hvd.auto.findings import RARE_ROWS

pytestmark = pytest.mark.oldest

GRAPH = [Job(2, adapter="tensorflow")]


def renamed(kind, name):
    return type(name, (getattr(keras.optimizers, kind),), {"__module__": __name__})


@on_ranks(GRAPH)
def test_methods_are_fitted_to_the_steps_and_not_to_the_name(me: Rank) -> None:
    for kind, name, rule in ("Adam", "AdaSGD", "Adam"), ("SGD", "Adam", "SGD"):
        optimizer = hvd.DistributedOptimizer(renamed(kind, name)(0.01), method="gossipgrad")
        assert optimizer.gossip.method.optimizer == rule
    with pytest.raises(hvd.ConfigError, match="knows SGD, Adam, AdamW, not this Adam"):
        hvd.DistributedOptimizer(renamed("RMSprop", "Adam")(0.01), method="gossipgrad")


@on_ranks(GRAPH)
def test_rare_rows_rule_gossip_out_unless_the_steps_are_linear(me: Rank) -> None:
    words = np.random.default_rng(me.rank).integers(1000, size=(48, 1), dtype=np.int32)
    for kind, name, is_linear in ("Adam", "AdaSGD", False), ("SGD", "Descent", True):
        keras.utils.set_random_seed(0)
        table = keras.layers.Embedding(1000, 4)
        model = keras.Sequential([keras.Input((1,), dtype="int32"), table, keras.layers.Flatten()])
        with scripted({1: "allreduce"}), findings() as found:
            model.compile(hvd.DistributedOptimizer(renamed(kind, name)(), method="auto"), "mse")
            model.fit(words, np.ones((48, 4), np.float32), batch_size=8, verbose=0)
        assert me.rank or (RARE_ROWS not in found) == is_linear

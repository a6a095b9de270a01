"""Each paper's method trains as its reference does, on three nodes and with a user's settings."""

from __future__ import annotations

import numpy as np
import paper_methods as papers
import pytest
from any_keras import keras
from keras_models import BOTH, LAYERS, on, values
from rank import Rank
from ranks import THREE_NODES, on_ranks

import gossip_hvd.keras as hvd
from gossip_hvd.tensorflow.keras.callbacks.base import built


def four_vectors():
    """For the input 1 this model's output is its weights."""
    one = LAYERS.Input((1,))
    parts = [LAYERS.Dense(size, use_bias=False)(one) for size in papers.SIZES]
    model = keras.Model(one, LAYERS.Concatenate()(parts))
    model.set_weights(np.split(papers.START[None], np.cumsum(papers.SIZES)[:-1], axis=1))
    return model


@pytest.mark.extended(except_rows="3x1|keras-torch")
@pytest.mark.oldest
@on_ranks(on(BOTH, THREE_NODES))
def test_each_papers_method_gives_the_weights_of_its_reference(me: Rank) -> None:
    ones = np.ones((papers.STEPS, 1), np.float32)
    for method in papers.PAPERS:
        model, sgd = four_vectors(), keras.optimizers.SGD(papers.RATE, papers.MOMENTUM)
        model.compile(hvd.DistributedOptimizer(sgd, **papers.options_of(method)), "mse")
        built(model)
        replicas = [hvd.callbacks.GossipCallback(merge=None)]
        model.fit(ones, ones * papers.targets_of(me.rank), 1, verbose=0, callbacks=replicas)
        papers.assert_as_the_reference(me, method, values(model), model.optimizer.gossip.layout)

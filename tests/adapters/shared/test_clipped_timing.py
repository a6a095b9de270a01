"""A model that clips its gradients trains alike under backward and blocking timing."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest
from ranks import Job, on_ranks

from gossip_hvd.buffer.layout import MIN_BUCKET
from gossip_hvd.engine.flights import backward


def require_near(found, wanted, start):
    """The difference is a small part of the way that the weights have come."""
    assert np.linalg.norm(found - wanted) < 0.01 * np.linalg.norm(wanted - start)


@pytest.mark.extended
@on_ranks([Job(2)])
def test_a_tiny_model_has_the_result_of_blocking_timing(me):
    import torch

    import gossip_hvd.torch as hvd

    def train(predicted_bytes, steps=20, **options):
        torch.manual_seed(0)
        model = torch.nn.Linear(16, 4)
        x = torch.randn(2, 32, 16)[me.rank]
        with mock.patch.object(backward, "MIN_PREDICTED", predicted_bytes):
            plain = torch.optim.SGD(model.parameters(), 0.1)
            optimizer = hvd.DistributedOptimizer(plain, model.named_parameters(), **options)
            for _ in range(steps):
                optimizer.zero_grad()
                (model(x) - x[:, :4]).square().mean().backward()
                optimizer.synchronize()
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.3)
                with optimizer.skip_synchronize():
                    optimizer.step()
        return model.weight.detach().numpy()

    exact = train(MIN_BUCKET, timing="blocking")
    for options in ({}, {"timing": "backward"}):
        np.testing.assert_array_equal(train(MIN_BUCKET, **options), exact)
    require_near(train(0), exact, train(0, steps=0))  # as a larger model does


@pytest.mark.extended
@on_ranks([Job(2, adapter="tensorflow")])
def test_keras_with_global_clipping_stays_near_blocking_timing(me):
    from any_keras import keras

    import gossip_hvd.keras as hvd

    def train(**options):
        keras.utils.set_random_seed(0)
        layers = [keras.layers.Dense(130, "tanh") for _ in range(3)]
        model = keras.Sequential([keras.Input([130]), *layers])
        start = layers[-1].kernel.numpy().copy()
        plain = keras.optimizers.SGD(1.0, global_clipnorm=0.05)
        model.compile(hvd.DistributedOptimizer(plain, **options), "mse")
        x = np.random.default_rng(me.rank).normal(size=(16, 130)).astype("float32")
        for _ in range(12):
            model.train_on_batch(x, np.tanh(x))
        return layers[-1].kernel.numpy().copy(), start

    require_near(train()[0], *train(timing="blocking"))

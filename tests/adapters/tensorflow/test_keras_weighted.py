"""``weigh_by_samples`` under Keras: ranks with batches of different sizes."""

from __future__ import annotations

from unittest import mock

import keras
import numpy as np
import pytest
from keras_models import BOTH, backend, compiled, data, on, small, values
from rank import Rank
from ranks import Job, on_ranks
from warned import warned

import gossip_hvd.keras as hvd
from gossip_hvd.job import session
from gossip_hvd.topology.nodes import Cluster


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@on_ranks(on(BOTH, [Job(3, "auto", 2)]))
def test_allreduce_has_the_gradient_of_the_undivided_batch(me: Rank) -> None:
    sizes = [2, 7, 3]
    assert hvd.weigh_by_samples(sizes[me.rank]) == sizes[me.rank] / 4
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.5), method="allreduce")
    model, alone = compiled(optimizer, small()), compiled(keras.optimizers.SGD(0.5), small())
    alone.set_weights(model.get_weights())
    parts = [data(rank, size) for rank, size in enumerate(sizes)]
    for _ in range(2):
        model.train_on_batch(*parts[me.rank])
        alone.train_on_batch(*map(np.concatenate, zip(*parts, strict=True)))
    np.testing.assert_allclose(values(model), values(alone), atol=1e-6)
    hvd.weigh_by_samples(2 * sizes[me.rank])  # the same weights
    if backend() == "tensorflow":
        with pytest.raises(hvd.ConfigError, match="before the first step"):
            hvd.weigh_by_samples(4)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_a_traced_step_reads_a_factor_that_changes_with_the_sites(me: Rank) -> None:
    """As if sites were lost and had joined; tests/elastic has real ones."""
    current, factor = session.current(), [1.0]
    with (
        mock.patch.object(current.roster, "scale_changes", return_value=True),
        mock.patch.object(Cluster, "gradient_scale", side_effect=lambda _: factor[0]),
    ):
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.5), method="allreduce")
        model, alone = compiled(optimizer, small()), compiled(keras.optimizers.SGD(0.5), small())
        alone.set_weights(model.get_weights())
        for factor[0] in (1.0, 0.25):
            alone.optimizer.learning_rate = 0.5 * factor[0]
            for one in (model, alone):
                one.train_on_batch(*data(0, 4))
    np.testing.assert_allclose(values(model), values(alone), atol=1e-6)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_the_sparse_recipe_weighs_by_samples(me: Rank) -> None:
    size = (8, 4)[me.rank]
    hvd.weigh_by_samples(size)
    with warned(me):
        optimizer = hvd.DistributedOptimizer(keras.optimizers.Adam(), recipe="sparse")
        model = compiled(optimizer, small())
        hvd.broadcast_variables(model.weights, 0)
        for _ in range(5):
            model.train_on_batch(*data(me.rank, size))
    assert optimizer.gossip._model.engine.state.share == size / 8

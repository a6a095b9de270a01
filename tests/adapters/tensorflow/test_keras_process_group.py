"""Keras on PyTorch does not average over a script's process group; from 3.16 on it would."""

from __future__ import annotations

from datetime import timedelta

import numpy as np
from any_keras import keras
from keras_models import compiled, data, on, sgd, small, values
from launch import SLOWER
from rank import Rank
from ranks import Job, on_ranks


@on_ranks(on(["keras-torch"], [Job(2)]))
def test_a_process_group_changes_neither_weights_nor_metrics(me: Rank) -> None:
    import torch.distributed as dist

    def trained(model):
        loss = compiled(sgd(method="none"), model).train_on_batch(*data(me.rank))
        return [float(loss), *values(model)]

    expected = trained(small())
    store, limit = me.new_store_url(), timedelta(seconds=20 * SLOWER)
    dist.init_process_group("gloo", store, limit, world_size=2, rank=me.rank)
    try:
        new, used = small(), compiled(keras.optimizers.SGD(), small())
        used.test_on_batch(*data(0))
        if me.rank == 0:  # No other rank takes part.
            new.predict_on_batch(data(0)[0])
        found = [trained(new), trained(used)]
    finally:
        me.settle()
        dist.destroy_process_group()
    np.testing.assert_array_equal(found, [expected, expected])

"""An observed ``fit`` counts its steps, and its waits for other nodes, with every exchange."""

from __future__ import annotations

import pytest
from any_keras import keras
from keras_models import BOTH, compiled, data, on, small
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd


@pytest.mark.default_method
@pytest.mark.release(except_rows="keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_steps_waits_and_bytes_are_counted(me: Rank) -> None:
    for options in ({}, {"recipe": "accurate"}, {"method": "crossover"}):
        observation = hvd.observe()
        model = compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), **options), small())
        model.fit(*data(me.rank, 32), batch_size=8, verbose=0)
        observation.close()
        values = observation.values()
        assert values["gossip/steps"] == 4, (options, values)
        assert values["gossip/exposed_wait_seconds"] > 0, (options, values)
        assert values["gossip/megabytes_sent"] > 0 == values["gossip/node_average_seconds"]

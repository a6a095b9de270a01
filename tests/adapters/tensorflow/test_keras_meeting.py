"""A Keras script on machines that meet by address."""

from __future__ import annotations

import pytest
from machines import Machines, warm_python

PROGRAM = """
import numpy as np
import gossip_hvd.keras as hvd
import keras

hvd.init()
keras.utils.set_random_seed(hvd.rank())
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1)), "mse")
inputs = np.random.randn(256, 4)
broadcast = hvd.callbacks.BroadcastGlobalVariablesCallback(0)
model.fit(inputs, inputs[:, :1] * 2 * hvd.rank(), 8, epochs=2, verbose=0, callbacks=[broadcast])
hvd.average_variables(model.variables)
print("ends:", hvd.nodes(), model.get_weights()[0][0, 0], flush=True)
"""


@pytest.mark.release
@pytest.mark.slow
def test_two_machines_learn_the_mean_of_their_targets(tmp_path):
    with Machines(tmp_path) as machines:
        both = [machines.start(name, *warm_python("tensorflow"), "-c", PROGRAM) for name in "ab"]
        (line,), (other,) = (one.ends(limit=120).lines("ends: 2 ") for one in both)
    assert line == other
    assert float(line.split()[-1]) == pytest.approx(1.0, abs=0.4)

"""Two Keras machines whose callbacks, disks and metrics differ; the argument is 0 or 1."""

import os
import sys

import numpy as np
import pytest
from which_keras import KERAS

import gossip_hvd.keras as hvd
from gossip_hvd.errors import ConfigError

keras, machine = __import__(KERAS), int(sys.argv[1])
points = np.random.RandomState(machine).randn(16, 4).astype("float32")


def network(optimizer):
    keras.utils.set_random_seed(machine)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile(optimizer, "mse", run_eagerly=True)
    return model


def distributed():
    return network(hvd.DistributedOptimizer(keras.optimizers.SGD(0.05), method="crossover"))


def fit(model, *callbacks, **more):
    return model.fit(points, points[:, :1], 8, callbacks=[*callbacks], verbose=0, **more)


def weights(model):
    return [one.tolist() for one in model.get_weights()]


def equal(value):
    return hvd.allgather_object(value) == [value, value]


def say(text):
    os.write(1, f"\n{text}\n".encode())


fit(network("sgd"))  # The script has not called init yet.
hvd.init()
assert hvd.rank() == machine

# The script's own broadcast discards the weights of the machine that has resumed.
model = distributed()
hvd.broadcast_variables(model.variables, 0)
with pytest.raises(ConfigError, match="from rank 0 has discarded its weights"):
    fit(model, hvd.callbacks.GossipCallback(), initial_epoch=3 * machine, epochs=4)

# Only the second machine has resumed from its own disk, and a callback broadcasts from the first.
model, seen = distributed(), []
trained = hvd.broadcast_object(weights(model), 1)
note = keras.callbacks.LambdaCallback(on_epoch_begin=lambda e, _: seen.append((e, weights(model))))
usual = hvd.callbacks.BroadcastGlobalVariablesCallback(0), hvd.callbacks.GossipCallback()
fit(model, *usual, note, initial_epoch=3 * machine, epochs=4)
assert seen == [(3, trained)], seen
say("checked: the furthest wins")


class OwnScore(keras.callbacks.Callback):
    """The first machine is best in epoch 1, and the second goes on improving."""

    def on_epoch_end(self, epoch, logs=None):
        logs["score"] = -epoch if machine or epoch <= 1 else 0
        seen.append((weights(self.model), float(self.model.optimizer.learning_rate.numpy())))


model, seen = distributed(), []
stopping = keras.callbacks.EarlyStopping("score", patience=3, mode="min", restore_best_weights=True)
plateau = keras.callbacks.ReduceLROnPlateau("score", 0.5, patience=1, mode="min")
best = hvd.callbacks.BestModelCheckpoint("loss", filepath="best.h5")
history = fit(model, best, hvd.callbacks.GossipCallback(), OwnScore(), stopping, plateau, epochs=9)
assert history.epoch == [0, 1, 2, 3, 4], history.epoch
assert equal(history.history["loss"])
assert equal([rate for _, rate in seen])
assert seen[-1][1] < 0.02
assert equal(weights(model))
assert weights(model) == hvd.broadcast_object(seen[1][0])
assert [name for name in os.listdir() if "best" in name] == ["best.h5"]
say("checked: decisions")

# An elastic state whose second machine is further.
model = distributed()
trained = hvd.broadcast_object(weights(model), 1)
state = hvd.elastic.KerasState(model, epoch=2 * machine)
state.sync()
assert (state.epoch, weights(model)) == (2, trained)
say("checked: sync")

fit(model, hvd.callbacks.GossipCallback())
if machine:
    model.set_weights([one + 1 for one in model.get_weights()])

"""A callback stops ``fit`` on rank 0 only, while all ranks average their metrics."""

from __future__ import annotations

import keras
from keras_models import data

import gossip_hvd.keras as hvd


class Stop(keras.callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        self.model.stop_training = hvd.rank() == 0


if __name__ == "__main__":
    hvd.init(node_size=1)
    x, _ = data(hvd.rank(), 32)
    model = keras.Sequential([keras.Input(x.shape[1:]), keras.layers.Dense(x.shape[-1])])
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(), method="crossover"), "mse")
    callbacks = [hvd.callbacks.MetricAverageCallback(), Stop()]
    model.fit(x, x, batch_size=8, epochs=2, verbose=0, callbacks=callbacks)

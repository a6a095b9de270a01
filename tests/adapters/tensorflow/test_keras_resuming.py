"""A ``fit`` goes on within an epoch, with the metrics of the batches that it skips."""

from __future__ import annotations

import tempfile
from unittest import mock

import numpy as np
import pytest
from any_keras import keras
from keras_models import compiled, data, on, sgd, small, values
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd
from gossip_hvd.tensorflow.keras.callbacks.checkpoint import finished_fits
from gossip_hvd.tensorflow.keras.callbacks.progress import FitProgress


class Shrinking(keras.callbacks.Callback):
    """Changes the weights after every batch, and reads the logs."""

    def __init__(self) -> None:
        super().__init__()
        self.losses = []

    def on_train_batch_end(self, batch, logs=None) -> None:
        self.losses.append(logs["loss"])
        bias = self.model.weights[-1]
        bias.assign(0.5 * bias.numpy())


def fitted(me: Rank, *callbacks):
    model = compiled(sgd(), small(), metrics=["accuracy"])
    options = {"batch_size": 8, "shuffle": False, "verbose": 0, "callbacks": list(callbacks)}
    history = model.fit(*data(me.rank), **options).history
    return [*values(model), *history["loss"], *history["accuracy"]]


@pytest.mark.slow
@on_ranks(on(["tensorflow"], [Job(1)]))
def test_callbacks_see_the_skipped_batches_and_the_epoch_keeps_its_metrics(me: Rank) -> None:
    snapshot = FitProgress.snapshot

    def without_logs(progress):  # as earlier releases have saved it
        found = snapshot(progress)
        del found["position"]["logs"]
        return found

    for last, saved in ((1, snapshot), (3, without_logs)):
        with tempfile.TemporaryDirectory() as folder:
            checkpoint = hvd.callbacks.GossipCheckpoint(folder, every=9, on_terminate=True)

            class Saving(keras.callbacks.Callback):
                def on_train_batch_end(self, batch, logs=None, last=last, checkpoint=checkpoint):
                    if batch == last:
                        checkpoint.save(-1)

            with mock.patch.object(FitProgress, "snapshot", saved):
                whole = fitted(me, Shrinking(), checkpoint, Saving())
            finished_fits.clear()  # as in another process
            resuming = hvd.callbacks.GossipCheckpoint(folder, every=9, on_terminate=True)
            np.testing.assert_array_equal(fitted(me, seeing := Shrinking(), resuming), whole)
        assert len(seeing.losses) == 4
        assert seeing.losses[0] == seeing.losses[last] > 0

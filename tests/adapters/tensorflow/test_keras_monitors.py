"""Callbacks that read metrics: they get means of every shape, and keep the best scored model."""

from __future__ import annotations

import tempfile
from contextlib import contextmanager

import numpy as np
import pytest
from any_keras import MODEL, keras
from keras_models import BOTH, lines, on
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd

pytestmark = pytest.mark.slow

TWO_NODES = on(BOTH, [Job(2)])
ONE = np.ones((1, 1), "float32")
RATES = [0.25, 0.25, -0.25, -0.25, -0.25, -0.25]
"""The mean weight goes to 1 and away again: 0.5, 0.75, 0.625, 0.4375, and so on."""


@contextmanager
def shared(me: Rank):
    with tempfile.TemporaryDirectory() as own:
        yield me.gather(own)[0]
        me.settle()


def one_weight():
    layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
    return keras.Sequential([keras.Input((1,)), layer])


def fit(me: Rank, epochs: int, *callbacks, model=None, restore: bool = False, **more):
    """The two nodes learn 0 and 2, and their mean is validated against 1."""
    model = model or one_weight()
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(), method="local_sgd", period=1000)
    model.compile(optimizer, "mse", run_eagerly=True)
    first = [
        keras.callbacks.LearningRateScheduler(lambda epoch: RATES[epoch]),
        hvd.callbacks.GossipCallback(merge=1, restore=restore),
        hvd.callbacks.MetricAverageCallback(),
    ]
    more |= {"validation_data": (ONE, ONE), "callbacks": [*first, *callbacks]}
    model.fit(ONE, 2 * me.rank * ONE, epochs=epochs, verbose=0, **more)
    return model


def weight_in(path: str) -> float:
    model = one_weight()
    model.load_weights(path)
    return model.get_weights()[0].item()


@on_ranks(TWO_NODES)
def test_metrics_of_every_shape_are_averaged(me: Rank) -> None:
    rank, callback = me.rank, hvd.callbacks.MetricAverageCallback()
    with lines() as said:
        for _ in range(2):
            logs = {
                "f1": keras.ops.convert_to_tensor(np.float32([rank, 1])),
                "confusion": np.array([[rank, 2], [3, 4 * rank]]),
                "list": [rank, 2.0],
                "nested": {"a": rank, "b": np.float32([rank, rank])},
                "loss": 2.0 * rank,
                "uneven": np.ones(2 + rank),
                "text": f"rank {rank}",
                "nothing": None,
            }
            callback.on_epoch_end(0, logs)
    assert keras.ops.convert_to_numpy(logs["f1"]).tolist() == [0.5, 1]
    assert logs["confusion"].tolist() == [[0.5, 2], [3, 2]]
    assert (logs["list"], logs["loss"], logs["nested"]["a"]) == ([0.5, 2], 1, 0.5)
    assert logs["nested"]["b"].tolist() == [0.5, 0.5]
    assert (len(logs["uneven"]), logs["text"], logs["nothing"]) == (2 + rank, f"rank {rank}", None)
    assert ["does not average 'uneven'" in line for line in said] == [True] * (rank == 0)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_an_observed_fit_may_log_a_value_for_each_class(me: Rank) -> None:
    class Classes(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs=None) -> None:
            logs["f1"] = np.float32([me.rank, 1])

    observation = hvd.observe()
    later = hvd.callbacks.MetricAverageCallback(), hvd.callbacks.GossipCallback()
    model = fit(me, 1, Classes(), *later)
    assert model.history.history["f1"][0].tolist() == [0.5, 1]
    assert observation.values()["gossip/val_loss"] == 0.25


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_the_scored_model_is_kept_while_replicas_go_on(me: Rank) -> None:
    with shared(me) as folder, lines() as said:
        ours, theirs = f"{folder}/ours.{MODEL}", f"{folder}/{me.rank}.weights.h5"
        model = fit(
            me,
            6,
            hvd.callbacks.BestModelCheckpoint(filepath=ours),
            keras.callbacks.ModelCheckpoint(theirs, save_best_only=True, save_weights_only=True),
            keras.callbacks.EarlyStopping(patience=2, restore_best_weights=True),
            restore=True,
        )
        assert [weight_in(ours), weight_in(theirs), model.get_weights()[0].item()] == [0.75] * 3
    assert not said


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_a_resume_keeps_best_values_and_patience(me: Rank) -> None:
    with shared(me) as folder:
        ours, theirs = f"{folder}/ours.{MODEL}", f"{folder}/theirs.{MODEL}"
        for epochs in (3, 6):
            callbacks = [
                hvd.callbacks.BestModelCheckpoint(filepath=ours),
                *[keras.callbacks.ModelCheckpoint(theirs, save_best_only=True)] * (me.rank == 0),
                plateau := keras.callbacks.ReduceLROnPlateau(patience=9),
                keras.callbacks.EarlyStopping(patience=2, restore_best_weights=True),
                hvd.callbacks.GossipCheckpoint(f"{folder}/checkpoints"),
            ]
            model = fit(me, epochs, *callbacks)
        assert (model.history.epoch, plateau.wait) == ([3], 2)
        assert [weight_in(ours), weight_in(theirs), model.get_weights()[0].item()] == [0.75] * 3


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES, bare=True)
def test_other_nodes_go_on_with_the_patience_too(me: Rank) -> None:
    with shared(me) as folder:
        for node_size, epochs in ((1, 3), (2, 6)):
            hvd.init(node_size=node_size)
            stopping = keras.callbacks.EarlyStopping(patience=2, restore_best_weights=True)
            model = fit(me, epochs, stopping, hvd.callbacks.GossipCheckpoint(folder))
            hvd.shutdown()
        assert (model.history.epoch, model.get_weights()[0].item()) == ([3], 0.75)


@pytest.mark.extended
@pytest.mark.release(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_the_best_file_knows_its_score_without_a_checkpoint(me: Rank) -> None:
    def best():
        return [
            hvd.callbacks.BestModelCheckpoint(filepath=path, save_weights_only="weights" in path)
            for path in paths
        ]

    with shared(me) as folder, lines() as said:
        paths = [f"{folder}/best.{MODEL}", f"{folder}/best.weights.h5"]
        model = fit(me, 4, *best(), model=fit(me, 2, *best()), initial_epoch=2)
        assert ([weight_in(path) for path in paths], said) == ([0.75] * 2, [])
        me.settle()
        if me.rank == 0:
            model.save(paths[0])  # a file without a score
        fit(me, 5, *best(), model=model, initial_epoch=4)
        me.settle()
        assert weight_in(f"{folder}/earlier-1-best.{MODEL}") != weight_in(paths[0])
        me.settle()
        fit(me, 1, *best())  # A new training takes the names of the files.
        assert [weight_in(path) for path in paths] == [0.5] * 2

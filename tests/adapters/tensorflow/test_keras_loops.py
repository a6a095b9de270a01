"""Training loops of Keras 3 on two ranks: correct weights, or an error with a clear message."""

from __future__ import annotations

import logging
import tempfile
from pathlib import Path

import numpy as np
import pytest
from any_keras import apply, keras
from keras_models import (
    BOTH,
    CLASSES,
    FEATURES,
    LAYERS,
    assert_nodes_agree,
    backend,
    compiled,
    data,
    network,
    on,
    sgd,
    small,
    trained,
    values,
)
from rank import Rank, reset_framework
from ranks import Job, on_ranks
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.tensorflow.keras.names import name_of

pytestmark = pytest.mark.slow

TWO_NODES = on(BOTH, [Job(2)])
ONE_NODE = on(BOTH, [Job(2, "auto", 2)])
BOTH_KINDS = [*TWO_NODES, *ONE_NODE]


class Lines(logging.Handler):
    """Stores the messages that are logged within the ``with`` block."""

    def __init__(self, name: str = "gossip_hvd") -> None:
        super().__init__()
        self.lines: list[str] = []
        self._log = logging.getLogger(name)

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())

    def __enter__(self) -> Lines:
        self._log.addHandler(self)
        return self

    def __exit__(self, *_: object) -> None:
        self._log.removeHandler(self)


def assert_one_model(me: Rank, model) -> None:
    """Check that both ranks have equal weights up to rounding: two nodes have the exact mean."""
    first, second = me.gather(values(model))
    assert np.isfinite(first).all()
    np.testing.assert_allclose(first, second, atol=1e-5)


def numbers(*names: str):
    """Scalar variables with the initial value 0."""
    return [keras.Variable(0.0, name=name) for name in names]


def numbers_of(variables) -> list[float]:
    return [float(v.numpy()) for v in variables]


def tensor(value: float):
    return keras.ops.convert_to_tensor(value, "float32")


# Ranks with different gradients ------------------------------------------------------------------


def apply_apart(me: Rank, optimizer, every, *, filtered: bool) -> None:
    """Rank 0 has gradients of a and c, rank 1 has one of b, and no rank has one of d."""
    mine = {"a": 1.0, "c": 1.0} if me.rank == 0 else {"b": 2.0}
    gradients = [tensor(mine[v.name[0]]) if v.name[0] in mine else None for v in every]
    pairs = [(g, v) for g, v in zip(gradients, every, strict=True) if g is not None or not filtered]
    optimizer.apply_gradients(pairs)


@pytest.mark.extended(except_rows="2x1-auto")
@on_ranks(BOTH_KINDS)
def test_gradients_are_matched_by_variable_if_ranks_use_different_layers(me: Rank) -> None:
    for method in ("crossover", "allreduce"):
        for filtered in (False, True):
            every = numbers("a", "b", "c", "d")
            optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0), method=method)
            optimizer.build(every)
            apply_apart(me, optimizer, every, filtered=filtered)
            got = numbers_of(every)
            assert got == [-0.5, -1.0, -0.5, 0.0], (method, filtered, got)


@on_ranks(ONE_NODE)
def test_a_variable_without_any_gradient_does_not_change(me: Rank) -> None:
    """If a zero replaced the missing gradient, weight decay would change the variable."""
    every = [keras.Variable(1.0, name="a"), keras.Variable(1.0, name="d")]
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0, weight_decay=0.5))
    optimizer.build(every)
    optimizer.apply_gradients([(tensor(1.0) if me.rank else None, every[0]), (None, every[1])])
    assert numbers_of(every) == [0.0, 1.0]


@on_ranks(ONE_NODE)
def test_two_optimizers_over_parts_of_a_model(me: Rank) -> None:
    """Each part has its own call, as in a GAN. A call does not change the other part."""
    a, b = numbers("a", "b")
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0, momentum=0.5))
    optimizer.build([a, b])
    for variable in (a, b, a):
        optimizer.apply_gradients([(tensor(1.0 + me.rank), variable)])
    assert numbers_of([a, b]) == [-1.5 - 2.25, -1.5]


# The order of variables --------------------------------------------------------------------------


def branches(names):
    inputs = keras.Input((1,))
    outputs = [LAYERS.Dense(1, use_bias=False, name=name)(inputs) for name in names]
    return keras.Model(inputs, LAYERS.Add()(outputs))


@on_ranks(TWO_NODES)
def test_another_order_of_variables_is_refused_on_all_ranks(me: Rank) -> None:
    names = ["alpha", "beta", "gamma"]
    model = branches(names if me.rank == 0 else names[::-1])
    model.compile(sgd(), "mse", run_eagerly=True)
    with pytest.raises(ConfigError, match=r"alpha/kernel.*sorted list"):
        model.train_on_batch(np.ones((2, 1)), np.ones((2, 1)))
    with pytest.raises(ConfigError, match="sorted list"):
        hvd.broadcast_variables(model.variables, 0)
    with pytest.raises(ConfigError, match="sorted list"):
        hvd.average_variables(model.variables)
    layers = branches(["layer_1", "layer_2"] if me.rank == 0 else ["layer_2", "layer_1"])
    with pytest.raises(ConfigError, match=r"layer/kernel \(2\)"):
        hvd.broadcast_variables(layers.variables, 0)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_keras_counters_may_differ_between_ranks(me: Rank) -> None:
    reset_framework(me.job.adapter)
    for _ in range(3 * me.rank):
        network()
    model = network()
    names = [name_of(v) for v in model.variables]
    assert me.gather(names)[0] != me.gather(names)[1]
    optimizer = hvd.DistributedOptimizer(keras.optimizers.Adam(0.01))
    callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0), hvd.callbacks.GossipCallback()]
    assert_one_model(me, trained(me, optimizer, model, callbacks=callbacks))


# Unmerged replicas -------------------------------------------------------------------------------


@pytest.mark.release(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_one_line_if_unmerged_replicas_are_used(me: Rank) -> None:
    x, y = data(me.rank)
    with tempfile.TemporaryDirectory() as folder, Lines() as log:
        model = compiled(sgd())
        model.evaluate(x, y, verbose=0)
        model.fit(x, y, verbose=0, validation_data=(x, y))
        hvd.average_variables(model.variables)
        model.evaluate(x, y, verbose=0)
        model.fit(x, y, verbose=0)
        hvd.broadcast_variables([*model.variables, *model.optimizer.variables], 0)
        model.evaluate(x, y, verbose=0)
        model.fit(x, y, verbose=0, callbacks=[hvd.callbacks.GossipCallback()])
        model.save(Path(folder) / "merged.keras")
        assert [line for line in log.lines if "merged" in line] == []
        saving = keras.callbacks.ModelCheckpoint(
            Path(folder) / "one.weights.h5", save_weights_only=True
        )
        model.fit(x, y, verbose=0, callbacks=[hvd.callbacks.GossipCallback(merge=None), saving])
        model.predict(x, verbose=0)
        model.evaluate(x, y, verbose=0)
        found = [line for line in log.lines if "have not been merged" in line]
    assert len(found) == (1 if me.rank == 0 else 0)
    if found:
        assert "ModelCheckpoint has saved the model" in found[0]
        assert "hvd.average_variables(model.weights)" in found[0]
    me.settle()


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_one_line_if_a_program_ends_with_unmerged_replicas(me: Rank) -> None:
    model = trained(me, sgd(), callbacks=[hvd.callbacks.GossipCallback(merge=None)])
    with Lines() as log:
        hvd.shutdown()
    found = [line for line in log.lines if "were never made one model" in line]
    assert len(found) == (1 if me.rank == 0 else 0)
    assert model.built


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_replicas_that_train_after_a_validation_count_as_unmerged(me: Rank) -> None:
    callback = hvd.callbacks.GossipCallback(merge=1, restore=True)
    x, y = data(me.rank)
    model = compiled(sgd())
    seen = []

    class Look(keras.callbacks.Callback):
        def on_test_begin(self, logs=None) -> None:
            seen.append(model.optimizer.gossip.merged)

        def on_epoch_end(self, epoch, logs=None) -> None:
            seen.append(model.optimizer.gossip.merged)

    model.fit(x, y, verbose=0, validation_data=(x, y), callbacks=[callback, Look()])
    assert seen == [True, False]
    assert model.optimizer.gossip.merged  # `fit` merges at its end


# Saving and resuming -----------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.release(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_rank_0_loads_its_file_and_the_others_receive_its_state(me: Rank) -> None:
    """Horovod's way to resume, with both file formats: all ranks get the optimizer of rank 0."""
    for ending in ("keras", "h5"):
        with tempfile.TemporaryDirectory() as folder:
            path = Path(me.gather(folder)[0]) / f"model.{ending}"
            model = trained(me, hvd.DistributedOptimizer(keras.optimizers.SGD(0.1, momentum=0.9)))
            hvd.average_variables(model.variables)
            if me.rank == 0:
                model.save(path)
            me.settle()
            momentum = [np.asarray(v.numpy()) for v in model.optimizer.variables[2:]]
            if me.rank == 0:
                loaded = hvd.load_model(path)
            else:
                loaded = compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1, momentum=0.9)))
            callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0)]
            x, y = data(me.rank)
            seen = []

            class Look(keras.callbacks.Callback):
                def on_train_begin(self, logs=None, seen=seen) -> None:
                    seen += [np.asarray(v.numpy()) for v in self.model.optimizer.variables[2:]]

            loaded.fit(x, y, verbose=0, callbacks=[*callbacks, Look()])
            assert loaded.optimizer.gossip.round > 0
            kept = me.gather(momentum)[0]
            for a, b in zip(kept, seen, strict=True):
                np.testing.assert_allclose(a, b, atol=1e-6)
            assert_one_model(me, loaded)
            me.settle()


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_elastic_states_work_with_a_fixed_number_of_ranks(me: Rank) -> None:
    keras.utils.set_random_seed(me.rank)
    model = compiled(sgd(), keras.Sequential([LAYERS.Input((FEATURES,)), LAYERS.Dense(CLASSES)]))
    state = hvd.elastic.KerasState(model, batch=0, epoch=me.rank)
    x, y = data(me.rank)

    @hvd.elastic.run
    def train(state) -> float:
        assert state.epoch == 0
        assert len({v.tobytes() for v in me.gather(values(model))}) == 1
        before = values(model)
        callbacks = [
            hvd.elastic.CommitStateCallback(state, 2),
            hvd.elastic.UpdateBatchStateCallback(state),
            hvd.elastic.UpdateEpochStateCallback(state),
        ]
        state.commit()
        model.fit(x, y, batch_size=8, epochs=2, verbose=0, callbacks=callbacks)
        assert (state.epoch, state.batch) == (2, 0)
        assert not np.array_equal(values(model), before)
        after = values(model)
        model.set_weights([w * 0 for w in model.get_weights()])
        state.restore()
        np.testing.assert_array_equal(values(model), after)
        return float(state.epoch)

    assert train(state) == 1.0  # the last commit was before the end of the epoch
    with pytest.raises(ConfigError, match=r"model\.build"):
        hvd.elastic.TensorFlowKerasState(keras.Sequential([LAYERS.Dense(1)]))


@on_ranks(TWO_NODES)
def test_keras_own_backup_is_refused_by_name(me: Rank) -> None:
    model = compiled(sgd())
    backup = keras.callbacks.BackupAndRestore(tempfile.gettempdir())
    with pytest.raises(ConfigError, match=r"BackupAndRestore.*GossipCheckpoint"):
        model.fit(*data(me.rank), verbose=0, callbacks=[backup])


@on_ranks(TWO_NODES)
def test_plain_numbers_have_the_backends_dtypes(me: Rank) -> None:
    for value, dtype in [([1.0, 2.0], "float32"), (2.0, "float32"), ([1, 2], "int32")]:
        reduced = hvd.allreduce(value, average=False)
        assert keras.backend.standardize_dtype(reduced.dtype) == dtype
        np.testing.assert_allclose(keras.ops.convert_to_numpy(reduced), 2 * np.asarray(value))
    wide = hvd.allreduce(np.ones(2))
    assert keras.backend.standardize_dtype(wide.dtype) == "float64"


# Keras 3's guides --------------------------------------------------------------------------------


class OwnStep(keras.Model):
    """A model with its own training step, as in the guide "Customizing what happens in fit()"."""

    def __init__(self) -> None:
        super().__init__()
        self.dense = LAYERS.Dense(CLASSES)
        self.tracker = keras.metrics.Mean(name="loss")

    def call(self, x):
        return self.dense(x)

    def train_step(self, batch):
        x, y = batch
        if backend() == "torch":
            import torch

            self.zero_grad()
            loss = self.compute_loss(y=y, y_pred=self(x, training=True))
            loss.backward()
            variables = list(self.trainable_weights)
            gradients = [v.value.grad for v in variables]
            with torch.no_grad():
                apply(self.optimizer, gradients, variables)
        else:
            import tensorflow as tf

            with tf.GradientTape() as tape:
                loss = self.compute_loss(y=y, y_pred=self(x, training=True))
            gradients = tape.gradient(loss, self.trainable_weights)
            apply(self.optimizer, gradients, self.trainable_weights)
        self.tracker.update_state(loss)
        return {"loss": self.tracker.result()}


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_a_custom_training_step(me: Rank) -> None:
    model = trained(me, sgd(), OwnStep(), epochs=2)
    model.reset_metrics()  # Keras 2 counts their variables among the weights.
    assert model.optimizer.gossip.round == 8
    assert_one_model(me, model)


@pytest.mark.extended
@pytest.mark.release(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_moving_averages_differ_between_replicas_until_they_are_merged(me: Rank) -> None:
    for frequency in (None, 3):
        inner = keras.optimizers.SGD(
            0.1, use_ema=True, ema_momentum=0.5, ema_overwrite_frequency=frequency
        )
        callbacks = [hvd.callbacks.GossipCallback()]
        model = trained(me, hvd.DistributedOptimizer(inner), epochs=2, callbacks=callbacks)
        assert_one_model(me, model)
    if KERAS_2:  # It has no such callback.
        return
    swap = keras.callbacks.SwapEMAWeights(swap_on_epoch=True)
    inner = keras.optimizers.SGD(0.1, use_ema=True, ema_momentum=0.5)
    model = trained(me, hvd.DistributedOptimizer(inner), epochs=2, callbacks=[swap, *callbacks])
    assert_one_model(me, model)


@pytest.mark.release(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_repeated_calls_of_fit_and_compile_and_changes_of_trainable(me: Rank) -> None:
    model = trained(me, sgd())
    x, y = data(me.rank)
    model.fit(x, y, batch_size=8, verbose=0)
    assert model.optimizer.gossip.round == 8
    model.layers[0].trainable = False
    compiled(sgd(), model)
    frozen = np.asarray(model.layers[0].kernel.numpy())
    model.fit(x, y, batch_size=8, verbose=0)
    np.testing.assert_array_equal(model.layers[0].kernel.numpy(), frozen)
    model.layers[0].trainable = True
    compiled(hvd.DistributedOptimizer(keras.optimizers.Adam(0.01)), model, run_eagerly=True)
    model.fit(x, y, batch_size=8, verbose=0)
    assert not np.array_equal(model.layers[0].kernel.numpy(), frozen)
    assert_one_model(me, model)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@pytest.mark.keras3
@on_ranks(TWO_NODES)
def test_a_layer_that_is_frozen_without_compile_does_not_change(me: Rank) -> None:
    """In this case Keras's optimizer has more variables than there are gradients."""
    model = trained(me, sgd())
    model.layers[0].trainable = False
    model.make_train_function(force=True)
    frozen = np.asarray(model.layers[0].kernel.numpy())
    last = np.asarray(model.layers[-1].kernel.numpy())
    x, y = data(me.rank)
    model.fit(x, y, batch_size=8, verbose=0)
    np.testing.assert_allclose(model.layers[0].kernel.numpy(), frozen, atol=1e-6)
    assert not np.allclose(model.layers[-1].kernel.numpy(), last)
    assert_one_model(me, model)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_several_models_and_clones(me: Rank) -> None:
    first, second = small(), network()
    copy = keras.models.clone_model(first)
    models = [compiled(sgd(), m) for m in (first, second, copy)]
    x, y = data(me.rank)
    for _ in range(2):
        for model in models:
            model.train_on_batch(x, y)
    for model in models:
        assert model.optimizer.gossip.round == 2
        assert_one_model(me, model)


@pytest.mark.extended
@pytest.mark.release(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_all_settings_of_the_optimizer_one_after_the_other(me: Rank) -> None:
    """Accumulation, loss scaling, a schedule, and a callback that lowers the learning rate."""
    x, y = data(me.rank)
    lower = keras.callbacks.ReduceLROnPlateau(monitor="loss", patience=0, min_delta=10.0)
    schedule = keras.optimizers.schedules.ExponentialDecay(0.1, 2, 0.5)
    accumulating = {} if KERAS_2 else {"gradient_accumulation_steps": 2}
    for optimizer, callbacks in (
        (keras.optimizers.Adam(0.05, **accumulating), []),
        (keras.optimizers.LossScaleOptimizer(keras.optimizers.Adam(0.05)), []),
        (keras.optimizers.SGD(schedule, clipnorm=1.0), []),
        (keras.optimizers.SGD(0.1), [hvd.callbacks.MetricAverageCallback(), lower]),
    ):
        model = compiled(hvd.DistributedOptimizer(optimizer))
        model.fit(x, y, batch_size=8, epochs=2, verbose=0, callbacks=callbacks)
        assert model.optimizer.gossip.round in (4, 8)
        assert_one_model(me, model)
        assert_nodes_agree(me, model)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_fit_without_our_callbacks_does_not_use_xla(me: Rank) -> None:
    if backend() == "tensorflow":
        model = network()
        model.compile(sgd(), keras.losses.SparseCategoricalCrossentropy(from_logits=True))
        model.fit(*data(me.rank), verbose=0)
        assert not model.jit_compile

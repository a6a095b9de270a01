"""Optimizers and layers as scripts for Horovod use them, beyond ``compile`` and ``fit``."""

from __future__ import annotations

import tempfile
from unittest.mock import patch

import numpy as np
import pytest
import tensorflow as tf
from any_keras import apply, keras
from keras_models import FEATURES, LAYERS, compiled, data, lines, on, sgd, small, trained, values
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd
import gossip_hvd.tensorflow as adapter
from gossip_hvd.tensorflow.keras import steps, unaveraged
from gossip_hvd.tensorflow.keras.nesting import variables_of

TWO, THREE = (on(["tensorflow"], [job]) for job in (Job(2), Job(3, "auto", 2)))


@pytest.mark.keras2
@on_ranks([*THREE, *on(["tensorflow"], [Job(2, "world")])])
def test_compute_gradients_averages_before_the_program_clips(me: Rank) -> None:
    def check(family, wrap, method: str) -> None:
        weight, rare, unused = (tf.Variable(0.0) for _ in range(3))
        optimizer = hvd.DistributedOptimizer(family.SGD(1.0), method=method)

        def step():
            with tf.GradientTape() as tape:
                loss = (6.0 * me.rank - 1) * weight + (6 * rare if me.rank == 0 else 0)
            pairs = optimizer.compute_gradients(loss, [weight, rare, unused], tape=tape)
            assert pairs[2][0] is None
            kept = [(g, v) for g, v in pairs if g is not None]
            optimizer.apply_gradients([(tf.clip_by_value(g, -4, 4), v) for g, v in kept])
            return [g for g, _ in kept]

        ranks = range(me.size) if method == "allreduce" else me.nodes[me.node]
        wanted = [6 * np.mean(ranks) - 1, *([6 / len(ranks)] if 0 in ranks else [])]
        np.testing.assert_allclose(wrap(step)(), wanted, rtol=1e-6)
        if method == "allreduce":
            np.testing.assert_allclose([weight, rare], -np.clip(wanted, -4, 4), rtol=1e-6)

    check(keras.optimizers, tf.function, "allreduce")
    check(keras.optimizers.legacy, lambda step: step, "allreduce")
    if me.size == 3:  # Under gossip the node shares its gradients.
        weight = tf.Variable(0.0)
        pairs = sgd().compute_gradients(lambda: me.rank * weight, [weight])
        assert pairs[0][0] == np.mean(me.nodes[me.node])


@pytest.mark.keras2
@on_ranks(TWO)
def test_compute_gradients_reduces_also_for_a_sum_and_for_accumulation(me: Rank) -> None:
    passes = {"backward_passes_per_step": 2, "average_aggregated_gradients": True}
    for options, returned, moved in (({"op": hvd.Sum}, 4, 2 * 4), (passes, 2, 2)):
        weight = tf.Variable(0.0)
        optimizer = hvd.DistributedOptimizer(
            keras.optimizers.SGD(1.0), method="allreduce", **options
        )
        for _ in range(2):
            with tf.GradientTape() as tape:
                loss = (1.0 + 2 * me.rank) * weight
            pairs = optimizer.compute_gradients(loss, [weight], tape=tape)
            assert pairs[0][0] == returned
            optimizer.apply_gradients(pairs)
        assert weight.numpy() == -moved


@pytest.mark.keras2
@on_ranks(TWO)
def test_fit_and_minimize_reduce_once(me: Rank) -> None:
    with patch.object(steps, "reduced") as reduced:
        trained(me, sgd(method="allreduce"), small())
    assert not reduced.called
    weight, optimizer = tf.Variable(0.0), sgd(method="allreduce", op=hvd.Sum)
    optimizer.compute_gradients(lambda: 5 * weight, [weight])
    optimizer.minimize(lambda: 5 * weight, [weight])
    assert weight.numpy() == pytest.approx(-1)


@pytest.mark.keras2
@on_ranks(TWO)
def test_a_legacy_optimizer_that_rank_0_has_restored_is_broadcast(me: Rank) -> None:
    def made():
        model = small()
        adam = hvd.DistributedOptimizer(keras.optimizers.legacy.Adam(0.01), method="allreduce")
        model.compile(adam, "mse", run_eagerly=True)
        return model

    model, resumed, (x, _) = made(), made(), data(me.rank)
    model.train_on_batch(x, x[:, :3])
    if me.rank == 0:
        with tempfile.TemporaryDirectory() as folder:
            model.save_weights(f"{folder}/saved")
            resumed.load_weights(f"{folder}/saved")
            variables_of(resumed.optimizer)  # Restores the step count while the files exist.
            assert resumed.optimizer.iterations == 1
    model.train_on_batch(x, x[:, :3])
    callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0)]
    resumed.fit(x, x[:, :3], shuffle=False, callbacks=callbacks, verbose=0)
    np.testing.assert_allclose(values(resumed), values(model), atol=1e-7)


@pytest.mark.keras2
@on_ranks(THREE)
def test_optimizers_without_a_learning_rate(me: Rank) -> None:
    legacy = keras.optimizers.legacy

    class Signs(legacy.Optimizer):
        def _resource_apply_dense(self, grad, handle, apply_state=None):
            return handle.assign_sub(tf.sign(grad))

        def get_config(self):
            return super().get_config()

    class Several(Signs):  # as MultiOptimizer of TensorFlow Addons
        def __init__(self, specs, name="several") -> None:
            super().__init__(name)
            self.specs = specs

        def apply_gradients(self, pairs):
            for spec, pair in zip(self.specs, pairs, strict=True):
                spec["optimizer"].apply_gradients([pair])

        def get_config(self):
            return {"specs": self.specs}

    inner = [{"optimizer": legacy.SGD(rate)} for rate in (1.0, 2.0)]
    for plain, wanted in ((Signs("signs"), [-3, -3]), (Several(inner), [-3, -6])):
        with pytest.raises(hvd.ConfigError, match="needs the learning rate"):
            hvd.DistributedOptimizer(plain, method="slowmo")
        optimizer, weights = hvd.DistributedOptimizer(plain), [tf.Variable(0.0) for _ in "ab"]
        scale = len(me.nodes) * len(me.nodes[me.node]) / me.size  # of this node's gradients
        for _ in range(3):
            apply(optimizer, [tf.constant(1 / scale)] * 2, weights)
        np.testing.assert_allclose(weights, wanted, rtol=1e-6)
    assert [int(spec["optimizer"].iterations) for spec in inner] == [3, 3]


@on_ranks(TWO)
def test_checks_that_cannot_read_a_layer_do_not_end_the_job(me: Rank) -> None:
    class Closed(LAYERS.Layer):
        def call(self, x):
            return x

        def get_vocabulary(self):
            raise NotImplementedError

    class Unsaved(LAYERS.Layer):
        def call(self, x):
            return x

        def save_assets(self, folder):
            if me.rank:
                raise OSError("this rank has no such file")

    model = keras.Sequential([LAYERS.Input((FEATURES,)), Closed(), Unsaved(), LAYERS.Dense(3)])
    with lines() as said:
        trained(me, sgd(), model, run_eagerly=True)
    assert sum("could not check" in line for line in said) == 1 + me.rank, said
    assert model.optimizer.gossip.round == 4


@on_ranks(TWO)
def test_a_check_that_cannot_read_an_optimizer_does_not_end_the_job(me: Rank) -> None:
    model = compiled(keras.optimizers.SGD(0.1), small(), run_eagerly=True)
    failing = patch.object(unaveraged, "mark_local", side_effect=AttributeError)
    with failing, lines() as said:
        model.train_on_batch(*data(me.rank))
    assert any("could not check whether an optimizer" in line for line in said), said


@on_ranks(TWO)
def test_a_tape_has_horovods_methods(me: Rank) -> None:
    weight = tf.Variable(0.0)
    with tf.GradientTape() as plain:
        loss = me.rank * weight
    tape = adapter.DistributedGradientTape(plain, method="allreduce")
    local, shared = tape.get_local_and_global_gradients(loss, [weight], use_generic_names=True)
    assert (local, float(shared[0][1])) == ([], 0.5)

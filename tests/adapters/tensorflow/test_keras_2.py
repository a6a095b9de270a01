"""What only Keras 2 has: legacy optimizers, its loss scaling and file formats, and no accumulation.

The other tests of Keras run with Keras 2 as well; see ``any_keras``.
"""

from __future__ import annotations

import copy
import tempfile
from importlib.util import find_spec

import numpy as np
import pytest
import tensorflow as tf
from any_keras import apply, keras
from keras_models import CLASSES, LAYERS, compiled, data, differ, lines, on, small, trained, values
from launch import launch
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd
import gossip_hvd.tensorflow as hvd_tf
from gossip_hvd.errors import ConfigError
from gossip_hvd.tensorflow.keras.versions import version_of

pytestmark = [pytest.mark.slow, pytest.mark.keras2]

TWO_NODES = on(["tensorflow"], [Job(2)])
ONE_NODE = on(["tensorflow"], [Job(2, "auto", 2)])


def families():
    return keras.optimizers, keras.optimizers.legacy


def alone(optimizer, batches):
    """The weights after plain Keras has trained on these batches."""
    model = compiled(optimizer, small(), run_eagerly=True)
    for x, y in batches:
        model.train_on_batch(x, y)
    return values(model)


def of_both_ranks(size: int):
    """Batches with ``size`` samples of each rank."""
    return [
        [np.concatenate([part[i : i + size] for part in both]) for both in zip(data(0), data(1))]  # noqa: B905
        for i in range(0, 32, size)
    ]


@on_ranks([*TWO_NODES, *ONE_NODE])
def test_allreduce_equals_one_large_batch(me: Rank) -> None:
    for family in families():
        optimizer = hvd.DistributedOptimizer(family.Adam(0.05, clipnorm=0.3), method="allreduce")
        found = values(trained(me, optimizer, small()))
        wanted = alone(family.Adam(0.05, clipnorm=0.3), of_both_ranks(8))
        np.testing.assert_allclose(found, wanted, atol=1e-5)


@on_ranks([*TWO_NODES, *ONE_NODE])
def test_accumulated_passes_equal_one_large_batch(me: Rank) -> None:
    """The two passes are added, so the rate is half of that for the mean."""
    for family in families():
        plain = family.SGD(0.05, momentum=0.9)
        optimizer = hvd.DistributedOptimizer(plain, backward_passes_per_step=2)
        found = values(trained(me, optimizer, small()))
        wanted = alone(family.SGD(0.1, momentum=0.9), of_both_ranks(16))
        np.testing.assert_allclose(found, wanted, atol=1e-6)
        assert int(optimizer.iterations) == 4  # as with Horovod
        assert len(me.nodes) == 1 or optimizer.gossip.round == 2


@on_ranks(TWO_NODES)
def test_momentum_and_rate_of_both_families_reach_the_method(me: Rank) -> None:
    falling = keras.optimizers.schedules.ExponentialDecay(0.1, 1, 0.5)
    for method in ("averaged_momentum", "slowmo"):
        found = []
        for family in families():
            weight = tf.Variable([1.0, 2.0])
            options = {"period": 2} if method == "slowmo" else {}
            optimizer = hvd.DistributedOptimizer(family.Adam(falling), method=method, **options)
            for _ in range(5):
                apply(optimizer, [weight * (1.0 + 3 * me.rank) - 2], [weight])
            found.append(weight.numpy())
            if method == "averaged_momentum":
                assert not differ(me.gather(optimizer.variables()[1].numpy()))
        np.testing.assert_allclose(*found, atol=1e-5)


@on_ranks([*TWO_NODES, *ONE_NODE])
def test_loss_scaling_around_a_distributed_optimizer_skips_on_the_whole_node(me: Rank) -> None:
    """``compile`` scales the new optimizer, and the script the legacy one."""
    keras.mixed_precision.set_global_policy("mixed_float16")
    new, legacy = (hvd.DistributedOptimizer(family.SGD(0.1)) for family in families())
    for inner, given in ((new, new), (legacy, keras.mixed_precision.LossScaleOptimizer(legacy))):
        model, (x, y) = compiled(given), data(me.rank)
        with lines() as said:
            for step in range(3):
                factor = np.float32(1e30 if (step, me.rank) == (1, 1) else 1)
                model.train_on_batch(x[:8] * factor, y[:8])
        assert not said
        assert np.isfinite(values(model)).all()
        assert not differ(me.gather(values(model)))
        assert float(model.optimizer.loss_scale) == 2.0 ** (14 if 1 in me.nodes[me.node] else 15)
        assert inner.gossip is model.optimizer.gossip


@on_ranks(TWO_NODES)
def test_a_legacy_optimizer_takes_on_more_variables(me: Rank) -> None:
    optimizer = hvd.DistributedOptimizer(keras.optimizers.legacy.SGD(1.0))
    a, b = tf.Variable(0.0, name="a"), tf.Variable(0.0, name="b")
    steps = [
        tf.function(lambda v=v: apply(optimizer, [1.0 + me.rank + 0 * v], [v])) for v in (a, b)
    ]
    for step in [*steps, *steps, steps[0]]:
        step()
    assert [float(a), float(b)] == [-4.5, -3.0]
    new = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0))
    apply(new, [a + 0], [a])
    with pytest.raises(KeyError, match="not built for the variable b"):
        apply(new, [b + 0], [b])


@on_ranks(TWO_NODES)
def test_an_optimizer_inside_a_loss_scaler_can_be_wrapped_again(me: Rank) -> None:
    for family in families():
        plain, weight = family.SGD(1.0, momentum=0.5), tf.Variable(0.0)
        for _ in range(2):
            scaler = keras.mixed_precision.LossScaleOptimizer(hvd.DistributedOptimizer(plain))
            apply(scaler, [tf.constant(1.0 + me.rank)], [weight])
        assert float(weight) == -3.0


@on_ranks(TWO_NODES)
def test_the_rate_of_legacy_nadam_does_not_decay(me: Rank) -> None:
    legacy = keras.optimizers.legacy
    for optimizer, wanted in ((legacy.Nadam(0.1), 0.1), (legacy.SGD(0.1, decay=0.004), 0.02)):
        optimizer.iterations.assign(1000)
        assert float(version_of(optimizer).rate(optimizer)) == pytest.approx(wanted)


@on_ranks(TWO_NODES)
def test_differences_from_horovod_are_those_of_the_manual(me: Rank) -> None:
    legacy = keras.optimizers.legacy
    # A sparse gradient is dense after an all-reduce, so momentum moves row 0 a second time.
    table = tf.Variable(tf.zeros([2, 1]))
    optimizer = hvd.DistributedOptimizer(legacy.SGD(1.0, 0.5), method="allreduce")
    for row in range(2):
        apply(optimizer, [tf.IndexedSlices(tf.ones([1, 1]), [row], [2, 1])], [table])
    assert table.numpy().ravel().tolist() == [-1.5, -1.0]
    # The nodes' momenta are 1 and 2, whose mean is Horovod's, until a broadcast makes both 1.
    for broadcasts, wanted in ((False, -2.25), (True, -2.0)):
        weight, optimizer = tf.Variable(0.0), hvd.DistributedOptimizer(legacy.SGD(1.0, 0.5))
        apply(optimizer, [tf.constant(1.0 + me.rank)], [weight])
        if broadcasts:
            hvd_tf.broadcast_variables([weight, *optimizer.variables()], root_rank=0)
        apply(optimizer, [tf.constant(0.0)], [weight])
        assert float(weight) == wanted


@on_ranks(ONE_NODE)
def test_both_families_are_named_if_they_train_alone(me: Rank) -> None:
    for family in families():
        distributed = hvd.DistributedOptimizer(family.SGD(1.0), name="renamed")
        assert distributed.get_config()["name"] == "renamed"
        plain = family.SGD(1.0)
        for optimizer, wanted in ((copy.deepcopy(distributed), 1.5), (plain, 1.0 + me.rank)):
            weight = tf.Variable(0.0)
            with lines() as said:
                apply(optimizer, [tf.constant(1.0 + me.rank)], [weight])
            assert float(weight) == -wanted
            assert len(said) == (optimizer is plain and me.rank == 0)


@on_ranks(TWO_NODES)
def test_legacy_ftrl_is_refused(me: Rank) -> None:
    with pytest.raises(ConfigError, match="Ftrl computes the weights"):
        hvd.DistributedOptimizer(keras.optimizers.legacy.Ftrl(), timing="awc")


def unbuilt(seed: int):
    """A model without an input shape."""
    keras.utils.set_random_seed(seed)
    return keras.Sequential([LAYERS.Dense(4), LAYERS.Dense(CLASSES)])


@on_ranks(TWO_NODES)
def test_rank_0_resumes_from_its_file_beside_a_model_without_variables(me: Rank) -> None:
    """Horovod's way to resume. The first step must not mix the loaded weights with new ones."""
    new, legacy = families()
    for family, name in ((new, "model.keras"), (legacy, "model.h5"), (new, "saved_model")):
        model = trained(me, hvd.DistributedOptimizer(family.Adam(0.01)), unbuilt(0))
        saved = me.gather(values(model))[0]
        if me.rank == 0:
            with tempfile.TemporaryDirectory() as folder:
                model.save(f"{folder}/{name}")
                with lines() as found:
                    model = hvd.load_model(f"{folder}/{name}")
            warned = "does not load the optimizer's state" in "".join(found)
            assert warned == (int(model.optimizer.iterations) == 0), name
            assert isinstance(model.optimizer, family.Adam)
            model.optimizer.learning_rate = 0.0
        else:
            model = compiled(hvd.DistributedOptimizer(family.Adam(0.01)), unbuilt(1))
        broadcast = hvd.callbacks.BroadcastGlobalVariablesCallback(0)
        model.fit(*data(me.rank), verbose=0, callbacks=[broadcast])
        np.testing.assert_array_equal(values(model), saved)
        assert int(model.optimizer.iterations) == 5 or name == "saved_model", name


@on_ranks(TWO_NODES)
def test_a_resume_keeps_sums_rate_and_loss_scale(me: Rank) -> None:
    """An epoch has four passes, so the checkpoint comes between two updates."""

    def run(family, folder: str, epochs: int):
        scaled = keras.mixed_precision.LossScaleOptimizer(family.Adam(0.05), dynamic_growth_steps=1)
        optimizer = hvd.DistributedOptimizer(scaled, backward_passes_per_step=3, timing="awc")
        halve = keras.callbacks.LearningRateScheduler(lambda epoch, rate: rate / 2)
        callbacks = [halve, hvd.callbacks.GossipCheckpoint(folder)]
        model = trained(me, optimizer, unbuilt(0), epochs=epochs, callbacks=callbacks)
        return [*values(model), float(optimizer.loss_scale)]

    for family in families():
        with tempfile.TemporaryDirectory() as own:
            folder = me.gather(own)[0]
            run(family, f"{folder}/parts", 1)
            assert run(family, f"{folder}/parts", 3) == run(family, f"{folder}/whole", 3)
            me.settle()


@on_ranks(TWO_NODES)
def test_lookup_tables_among_the_weights_are_left_alone(me: Rank) -> None:
    lookup = LAYERS.StringLookup()
    lookup.adapt(["a", "b"])
    keras.utils.set_random_seed(me.rank)
    model = keras.Sequential([keras.Input((1,), dtype="string"), lookup, LAYERS.Embedding(3, 1)])
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1)), "mse")
    hvd.elastic.KerasState(model).sync()
    words = tf.constant([["a"], ["b"]]), tf.fill((2, 1, 1), float(me.rank))
    with tempfile.TemporaryDirectory() as own:
        callbacks = [
            hvd.callbacks.BroadcastGlobalVariablesCallback(0),
            hvd.callbacks.GossipCallback(merge=1, restore=True),
            keras.callbacks.EarlyStopping(patience=9, restore_best_weights=True),
            hvd.callbacks.GossipCheckpoint(me.gather(own)[0]),
        ]
        for epochs in (1, 2):
            model.fit(*words, validation_data=words, epochs=epochs, verbose=0, callbacks=callbacks)
        me.settle()
    assert not differ(me.gather(model.trainable_weights[0].numpy()))
    assert int(model.optimizer.iterations) == 2


BESIDE = """
import os, tempfile
import numpy as np
import gossip_hvd.keras as hvd
hvd.init(node_size=1)
import keras, tf_keras

x = np.ones((2, 1), "float32")
for package in (tf_keras, keras):
    layer = package.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
    model = package.Sequential([package.Input((1,)), layer])
    model.compile(package.optimizers.SGD(0.0), "mse")
    model.train_on_batch(x, x)
    model.compile(hvd.DistributedOptimizer(package.optimizers.SGD(0.25)), "mse", metrics=["acc"])
    with tempfile.TemporaryDirectory() as own:
        path = os.path.join(hvd.broadcast_object(own), "best.keras")
        best = hvd.callbacks.BestModelCheckpoint("acc", filepath=path)
        model.fit(x, x * (1 + hvd.rank()), verbose=0, callbacks=[best])
        hvd.barrier()
        loaded = hvd.load_model(path)
        hvd.barrier()
    assert isinstance(loaded, package.Model)
    assert loaded.get_weights()[0].item() == 0.75
hvd.average_variables(model.weights)
"""


@pytest.mark.skipif(not find_spec("tf_keras"), reason="tf_keras is not installed")
def test_tf_keras_beside_keras_3_without_the_variable() -> None:
    outcome = launch(BESIDE, 2, limit=150.0, environ={"TF_USE_LEGACY_KERAS": "0"})
    assert outcome.code == 0, outcome.text
    assert outcome.text.count("is not distributed") == 2

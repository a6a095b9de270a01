"""What a graph does is what eager code does: broadcasts, and steps that XLA may compile."""

from __future__ import annotations

import contextlib
import functools
import tempfile
from unittest import mock

import numpy as np
import pytest
import tensorflow as tf
from any_keras import keras
from blocked import causes_of_blocking
from keras_models import FEATURES, LAYERS, compiled, data, lines, on, sgd, small, values
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd
import gossip_hvd.tensorflow as hvd_tf
from gossip_hvd.errors import ConfigError
from gossip_hvd.tensorflow.graphs import BackwardPositions, start_of_backward
from gossip_hvd.tensorflow.host_calls import in_xla

PAIR = on(["tensorflow"], [Job(2)])


def broadcast_from_1(module, variables):
    module.broadcast_variables(variables, 1)


@pytest.mark.keras3
@on_ranks(PAIR)
def test_a_broadcast_in_a_graph_leaves_each_rank_its_dropout_masks(me: Rank) -> None:
    for module in (hvd, hvd_tf):
        dropout = LAYERS.Dropout(0.5, seed=me.rank)
        weight = keras.Variable([float(me.rank)], name="weight")
        variables = [weight, *dropout.variables]
        step = tf.function(functools.partial(broadcast_from_1, module, variables))
        step.get_concrete_function()
        assert weight.numpy() == me.rank  # A trace sends nothing.
        step()
        assert weight.numpy() == 1
        assert not np.array_equal(*me.gather(dropout(np.ones(64), training=True).numpy()))


@on_ranks(PAIR)
def test_a_broadcast_keeps_its_place_among_the_uses_of_a_variable(me: Rank) -> None:
    weight = tf.Variable(float(me.rank), name="weight")

    @tf.function
    def step(wanted):
        before = weight.assign_add(10.0) + 0
        if wanted:
            hvd.broadcast_variables([weight], 1)
        after = weight + 0
        return before, after, weight.assign_add(float(me.rank)) + 0

    assert [*map(float, step(tf.constant(True)))] == [10 + me.rank, 11, 11 + me.rank]
    assert [*map(float, step(tf.constant(False)))] == [21 + me.rank] * 2 + [21 + 2 * me.rank]


def gradients_of(model, batch):
    with tf.GradientTape() as tape:
        loss = tf.reduce_mean(model(batch[0]) ** 2)
    return list(zip(tape.gradient(loss, model.weights), model.weights, strict=True))


class Decorated(keras.Sequential):
    @tf.function
    def train_step(self, batch):
        self.optimizer.apply_gradients(gradients_of(self, batch))
        return {"value": tf.constant(1.0)}


class LogsResult(keras.Sequential):
    def train_step(self, batch):
        steps = self.optimizer.apply_gradients(gradients_of(self, batch))
        return {"value": tf.cast(steps, "float32")}


class LogsMomentum(keras.Sequential):
    def train_step(self, batch):
        self.optimizer.apply_gradients(gradients_of(self, batch))
        return {"value": tf.norm(self.optimizer.momentums[0])}


class CallsPythonInABranch(keras.Sequential):
    def train_step(self, batch):
        def one():
            return tf.numpy_function(lambda: np.float32(1), [], tf.float32)

        value = tf.cond(tf.reduce_sum(batch[1]) >= 0, one, lambda: tf.constant(0.0))
        self.optimizer.apply_gradients(gradients_of(self, batch))
        return {"value": value}


class UsesStrings(keras.Sequential):
    def train_step(self, batch):
        value = tf.function(lambda y: tf.strings.to_number(tf.as_string(y[0])))(batch[1])
        self.optimizer.apply_gradients(gradients_of(self, batch))
        return {"value": value}


@pytest.mark.extended
@pytest.mark.slow
@on_ranks(PAIR)
def test_what_trains_without_xla_trains_alike_with_it_and_a_warning(me: Rank) -> None:
    start = small().get_weights()
    for kind, words in (
        (Decorated, "another tf.function"),
        (LogsResult, "after their update"),
        (LogsMomentum, "after their update"),
        (CallsPythonInABranch, "calls Python"),
        (UsesStrings, "XLA cannot compile"),
    ):
        found = []
        for jit_compile in (False, True):
            model = kind([keras.Input((FEATURES,)), LAYERS.Dense(3)])
            model.set_weights(start)
            optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1, 0.9))
            model.compile(optimizer, jit_compile=jit_compile)
            with lines() as said:
                logs = model.train_on_batch(*data(me.rank), return_dict=True)
            found.append([*values(model), logs["value"], optimizer.gossip.round])
        np.testing.assert_allclose(*found, atol=1e-6, err_msg=kind.__name__)
        told = [words in line for line in said if "jit_compile is set to False" in line]
        assert told == [True] * (me.rank == 0), (kind, said)


@pytest.mark.extended
@on_ranks(PAIR)
def test_an_update_that_calls_python_stays_uncompiled(me: Rank) -> None:
    class Schedule(keras.optimizers.schedules.LearningRateSchedule):
        def __call__(self, step):
            return tf.ensure_shape(tf.numpy_function(lambda: np.float32(0.1), [], tf.float32), [])

    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(Schedule()))
    model, plain = compiled(optimizer, small(), jit_compile=True), compiled(sgd(), small())
    with lines() as said:
        for one in (model, plain):
            one.train_on_batch(*data(me.rank))
    np.testing.assert_allclose(values(model), values(plain), atol=1e-6)
    assert sum("the optimizer's update calls Python" in line for line in said) == (me.rank == 0)


class Seeing(keras.Sequential):
    """Reports whether XLA compiles its backward pass."""

    def train_step(self, batch):
        return {**super().train_step(batch), "compiled": tf.constant(float(in_xla()))}


def as_on_a_gpu():
    """Let Keras resolve ``jit_compile="auto"`` as it does where it finds a GPU."""
    devices = [tf.config.PhysicalDevice("/physical_device:GPU:0", "GPU")]
    return mock.patch.object(tf.config, "list_physical_devices", return_value=devices)


def with_two_buckets():
    return Seeing([keras.Input((FEATURES,)), *(LAYERS.Dense(n) for n in (200, 200, 200, 3))])


def is_compiled(me: Rank, model) -> bool:
    return bool(model.train_on_batch(*data(me.rank), return_dict=True)["compiled"])


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.keras3
@on_ranks(PAIR)
def test_xla_is_given_up_only_for_an_overlap(me: Rank) -> None:
    for options, make, expected in (
        ({}, with_two_buckets, False),
        ({"backward_passes_per_step": 2}, with_two_buckets, True),
        ({"timing": "delayed"}, with_two_buckets, True),
        ({}, lambda: Seeing([keras.Input((FEATURES,)), LAYERS.Dense(3)]), True),
    ):
        with as_on_a_gpu():
            model = compiled(sgd(**options), make())
        assert is_compiled(me, model) == expected, options
    with as_on_a_gpu():
        model = compiled(sgd(timing="delayed"), make())
    model.jit_compile = False
    assert not is_compiled(me, model)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.keras3
@on_ranks(PAIR)
def test_a_loaded_model_has_the_choice_of_xla_that_the_saved_one_had(me: Rank) -> None:
    for arguments, expected in (({}, False), ({"jit_compile": True}, True)):
        with as_on_a_gpu(), tempfile.TemporaryDirectory() as folder:
            compiled(sgd(), with_two_buckets(), **arguments).save(f"{folder}/model.keras")
            model = hvd.load_model(f"{folder}/model.keras", custom_objects={"Seeing": Seeing})
        assert is_compiled(me, model) == expected


@pytest.mark.keras3
@on_ranks(PAIR)
def test_keras_distribution_changes_nothing_or_is_refused(me: Rank) -> None:
    distribution, found = keras.distribution.DataParallel(devices=["cpu:0"]), []
    for scope in (contextlib.nullcontext(), distribution.scope()):
        with scope:
            model = compiled(sgd(), small())
            model.fit(*data(me.rank), batch_size=8, shuffle=False, verbose=0)
        found.append(values(model))
    np.testing.assert_array_equal(*found)
    distribution._is_multi_process = True  # Only JAX's backend sets it so far.
    with distribution.scope(), pytest.raises(ConfigError, match=r"keras\.distribution"):
        model.fit(*data(me.rank), verbose=0)


@pytest.mark.extended
@pytest.mark.slow
@on_ranks(PAIR)
def test_a_stateful_operation_that_holds_the_buckets_up_is_named(me: Rank) -> None:
    for place, expected in ((1, True), (5, False)):  # near the end of backward, and at its start
        layers = [LAYERS.Dense(200) for _ in range(5)]
        layers.insert(place, LAYERS.Lambda(lambda x: tf.debugging.check_numerics(x, ""), (200,)))
        model = compiled(sgd(), keras.Sequential([keras.Input((FEATURES,)), *layers]))
        with causes_of_blocking() as causes:
            for _ in range(3):
                model.train_on_batch(*data(me.rank))
        assert ("stateful operation" in causes[-1]) == expected


@pytest.mark.parametrize("scope", ["gradient_tape", "by_hand"])
def test_backward_starts_with_the_last_layer_also_if_all_gradients_are_custom(scope):
    @tf.custom_gradient
    def times(x, weight):
        def backward(upstream):
            with tf.name_scope(scope):  # TensorFlow numbers it from the second layer on.
                return upstream * weight, upstream * x

        return x * weight, backward

    @tf.function(autograph=False)
    def step(x):
        with tf.GradientTape() as tape:
            loss = tf.square(functools.reduce(times, map(tf.convert_to_tensor, weights), x))
        gradients = tape.gradient(loss, weights)
        assert start_of_backward(gradients)[0] is gradients[-1]
        places.extend(BackwardPositions().of([gradient]) for gradient in gradients)

    weights, places = [tf.Variable(1.0) for _ in range(3)], []
    step.get_concrete_function(tf.constant(1.0))
    assert len({*places}) == (3 if scope == "gradient_tape" else 1)


@pytest.mark.extended
@pytest.mark.keras3
@on_ranks(PAIR)
def test_the_first_step_is_traced_once_and_adds_few_operations_for_a_variable(me: Rank) -> None:
    def operations(depth, wrap):
        graphs = []

        class Traced(keras.Sequential):
            def train_step(self, batch):
                graphs.append(tf.compat.v1.get_default_graph())
                return super().train_step(batch)

        model = Traced([keras.Input((FEATURES,)), *(LAYERS.Dense(3) for _ in range(depth))])
        model.compile(wrap(keras.optimizers.SGD(0.1, 0.9)), "mse", metrics=["mae"])
        model.train_on_batch(data(me.rank)[0], np.zeros((32, 3), "float32"))
        definition = graphs[-1].as_graph_def()
        nested = sum(len(function.node_def) for function in definition.library.function)
        return len(graphs), len(definition.node) + nested

    (traces, deep), (_, shallow) = (operations(n, hvd.DistributedOptimizer) for n in (10, 8))
    with lines():
        (_, plain_deep), (_, plain_shallow) = (operations(n, lambda one: one) for n in (10, 8))
    assert traces == 1
    assert (deep - shallow) - (plain_deep - plain_shallow) <= 4 * 6  # four more variables


@pytest.mark.keras3
@on_ranks(PAIR)
def test_a_loss_scale_that_changes_leaves_the_steps_of_a_graph_as_they_are(me: Rank) -> None:
    """The optimizer is built in the first trace, after it has scaled the loss."""

    def updates(method, *, by_fit):
        model = keras.Sequential([keras.Input((1,)), LAYERS.Dense(1, None, False, "zeros")])
        scaler = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(1.0), 64.0, 2)
        optimizer, ones = hvd.DistributedOptimizer(scaler, method=method), tf.ones((1, 1))
        model.compile(optimizer, lambda _, output: output)

        @tf.function
        def step():
            with tf.GradientTape() as tape:
                loss = optimizer.scale_loss(tf.reduce_sum(model(ones)))
            optimizer.apply(tape.gradient(loss, model.weights), model.weights)

        weights = [0.0]
        for _ in range(6):
            model.train_on_batch(ones, ones) if by_fit else step()
            weights.append(model.get_weights()[0].item())
        hvd.average_variables(model.weights)
        assert optimizer.dynamic_scale.numpy() == 8 * 64
        return np.diff(weights)

    for method, by_fit in (("auto", True), ("crossover", False)):
        with lines() as told:
            np.testing.assert_allclose(updates(method, by_fit=by_fit), -1, rtol=1e-6)
        assert not any("loss scale" in line for line in told)


@pytest.mark.keras3
@on_ranks(PAIR)
def test_a_function_that_is_traced_before_the_build_follows_the_loss_scale(me: Rank) -> None:
    """Keras alone keeps the initial scale, if another function applies the gradients."""
    weights = [keras.Variable([0.0])]
    scaler = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(1.0), 64.0, 2)
    optimizer = hvd.DistributedOptimizer(scaler, method="auto")

    @tf.function
    def gradients():
        with tf.GradientTape() as tape:
            loss = optimizer.scale_loss(tf.reduce_sum(weights[0]))
        return tape.gradient(loss, weights)

    apply = tf.function(lambda found: optimizer.apply(found, weights))
    for _ in range(6):
        apply(gradients())
    assert (optimizer.dynamic_scale.numpy(), weights[0].numpy()) == (8 * 64, -6)
    plain = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(1.0))
    plain.build(weights)
    assert [v.name for v in optimizer.variables] == [v.name for v in plain.variables]


@pytest.mark.keras3
@on_ranks(PAIR)
def test_a_function_may_build_a_second_loss_scaler_as_in_earlier_releases(me: Rank) -> None:
    @tf.function
    def step(optimizer, weight):
        with tf.GradientTape() as tape:
            loss = optimizer.scale_loss(tf.reduce_sum(weight))
        optimizer.apply(tape.gradient(loss, [weight]), [weight])

    for _ in range(2):
        scaler = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(1.0), 64.0, 2)
        optimizer, weight = hvd.DistributedOptimizer(scaler, method="auto"), tf.Variable([0.0])
        for _ in range(4):
            step(optimizer, weight)
        assert weight.numpy() == -4


@on_ranks(PAIR)
def test_an_eager_step_averages_gradients_of_several_dtypes(me: Rank) -> None:
    variables = [tf.Variable(tf.zeros(3, dtype)) for dtype in ("float32", "float64", "float32")]
    with tf.GradientTape() as tape:
        loss = (1 + me.rank) * sum(tf.cast(tf.reduce_sum(one), "float32") for one in variables)
    gradients = hvd_tf.DistributedGradientTape(tape, method="auto").gradient(loss, variables)
    assert [one.dtype for one in gradients] == [one.dtype for one in variables]
    np.testing.assert_array_equal(gradients, 1.5)

"""With Keras and tapes the default gives Horovod's model, however slow the link is.

Horovod's optimizer averages nothing under Keras 3, so the control steps with Horovod's all-reduce.
"""

from __future__ import annotations

import os
from importlib import import_module
from unittest import mock

import numpy as np
import pytest
from any_keras import keras
from keras_models import lines
from rank import Rank
from ranks import Job, on_ranks
from slow_link import slow_link
from warned import warned
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.adapter.registry import running
from gossip_hvd.auto.candidates import HOST, LOSSY, QUANTIZED
from gossip_hvd.checkpoint.manifest import Manifest
from gossip_hvd.checkpoint.merge import Merge

pytestmark = [pytest.mark.default_method, pytest.mark.oldest]

GRAPH = [Job(2, adapter="tensorflow")]
BOTH = GRAPH if KERAS_2 else [*GRAPH, Job(2, adapter="keras-torch")]
ROWS, WIDTH, STEPS = 32, 64, 40
SLOW = 1.0, 12.0


def network():
    keras.utils.set_random_seed(0)
    return keras.Sequential([keras.Input((WIDTH,)), keras.layers.Dense(WIDTH, use_bias=False)])


def batches(me, steps):
    """Return the inputs and noisy labels of so many steps."""
    random = np.random.default_rng(me.rank)
    x = random.random((steps, ROWS, WIDTH), np.float32)
    return x, x + random.normal(0, 0.3, x.shape).astype(np.float32)


def fit(model, x, y, **more):
    model.fit(x.reshape(-1, WIDTH), y.reshape(-1, WIDTH), ROWS, shuffle=False, verbose=0, **more)
    return model


def compiled(optimizer, **options):
    (model := network()).compile(hvd.DistributedOptimizer(optimizer, **options), "mse")
    return model


def by_horovod(rate, x, y):
    """Return the weights after steps of SGD with the mean gradients of Horovod's all-reduce."""
    on_torch = keras.backend.backend() == "torch"
    horovod = import_module("horovod.torch" if on_torch else "horovod.tensorflow")
    tensor = import_module("torch").from_numpy if on_torch else import_module("tensorflow").constant
    (weights,) = network().get_weights()
    for inputs, labels in zip(x, y, strict=True):
        own = tensor(2 * inputs.T @ (inputs @ weights - labels) / labels.size)
        weights -= rate * horovod.allreduce(own, name="control").numpy()
    return weights


def choice_of(adapter):
    return adapter.model.tuner.state.present.method


def ruled_out_for(adapter):
    return adapter.model.factory.evidence.known.ruled_out


@on_ranks(BOTH)
def test_fit_at_two_thirds_of_the_stable_rate_has_horovods_loss(me: Rank) -> None:
    x, y = batches(me, 120)
    curvature = 2 * (WIDTH / 4 + 1 / 12) / WIDTH  # along the mean of the inputs
    rate = 2 / 3 * 2 / curvature
    with slow_link(*SLOW):
        model = fit(compiled(keras.optimizers.SGD(rate)), x, y)
    assert choice_of(model.optimizer._gossip_adapter) in QUANTIZED
    both = model.get_weights()[0], by_horovod(rate, x, y)
    ours, theirs = (np.square(x @ weights - y).mean() for weights in both)
    assert ours < 1.05 * theirs < 0.15


@on_ranks(BOTH)
def test_a_script_goes_back_some_steps_after_a_nan(me: Rank) -> None:
    x, y = batches(me, STEPS)
    model = fit(compiled(keras.optimizers.SGD(0.1)), x[:24], y[:24])
    saved = model.get_weights()
    x[24, 0, 0] = np.nan if me.rank else 0
    with warned(me, "are not finite", "step"):
        assert np.isnan(fit(model, x[24:36], y[24:36]).get_weights()[0]).all()
    model.set_weights(saved)
    expected = by_horovod(0.1, *(np.delete(one, range(24, 36), 0) for one in (x, y)))
    np.testing.assert_allclose(fit(model, x[36:], y[36:]).get_weights()[0], expected, atol=1e-3)


@on_ranks(BOTH)
def test_few_bits_need_an_optimizer_that_treats_each_value_by_itself(me: Rank) -> None:
    for name in ("Muon", "Adafactor", "RMSprop", "Lion"):
        if kind := getattr(keras.optimizers, name, None):
            adapter = fit(compiled(kind()), *batches(me, 1)).optimizer._gossip_adapter
            assert (ruled_out_for(adapter) >= QUANTIZED) == (name in ("Muon", "Adafactor")), name


@on_ranks(BOTH)
def test_determinism_or_a_variable_gives_equal_bits_on_any_link(me: Rank) -> None:
    x, y = batches(me, 20)

    def trained(expected):
        found = []
        for link in ((1.0, 1e-4), SLOW):
            with slow_link(*link):
                model = fit(compiled(keras.optimizers.SGD(0.1)), x, y)
            assert choice_of(model.optimizer._gossip_adapter) == expected
            found.append(model.get_weights()[0])
        np.testing.assert_array_equal(*found)
        return found[0]

    with mock.patch.dict(os.environ, GOSSIP_HVD_CHOICE="accurate-4"):
        trained("accurate-4")
    if keras.backend.backend() == "torch":
        switch = import_module("torch").use_deterministic_algorithms
    else:
        config = import_module("tensorflow.python.framework.config")

        def switch(is_on):
            (config.enable_op_determinism if is_on else config.disable_op_determinism)()

    switch(True)
    try:
        np.testing.assert_allclose(trained(HOST), by_horovod(0.1, x, y), atol=1e-5)
    finally:
        switch(False)


class TapeLoop:
    """A script with a tape, whose gradients are traced apart from its updates."""

    def __init__(self, me, optimizer, library="gossip_hvd", **options):
        self.tf, self.me = import_module("tensorflow"), me
        self.wrap = import_module(f"{library}.tensorflow").DistributedGradientTape
        (kernel,) = network().weights  # Horovod knows only the variables of TensorFlow.
        self.weights = self.tf.Variable(kernel.numpy()) if library == "horovod" else kernel
        self.optimizer, self.options = optimizer, options
        self.batches = zip(*batches(me, 100), strict=True)
        self.gradients, self.apply = map(self.tf.function, (self.gradients, self.apply))

    def gradients(self, x, y):
        """Return this rank's gradient, and the averaged one."""
        with self.tf.GradientTape(persistent=True) as tape:
            loss = self.tf.reduce_mean(self.tf.square(x @ self.weights - y))
        own = tape.gradient(loss, self.weights)
        return own, self.wrap(tape, **self.options).gradient(loss, [self.weights])[0]

    def apply(self, gradient):
        self.optimizer.apply_gradients([(gradient, self.weights)])

    def train(self, steps, factor=1.0):
        for _ in range(steps):
            self.apply(factor * self.gradients(*next(self.batches))[1])
        return self

    def is_next_exact(self):
        own, averaged = self.gradients(*next(self.batches))
        every = np.array(self.me.gather(own.numpy().tolist()), np.float32)
        return np.array_equal(averaged, every.mean(0))

    @property
    def adapter(self):
        return next(one for one in running() if one.trains(self.weights))


@on_ranks(GRAPH)
def test_a_tape_is_exact_once_no_step_uses_its_gradients(me: Rank) -> None:
    with slow_link(*SLOW):
        loop = TapeLoop(me, keras.optimizers.SGD(0.1)).train(STEPS)
        assert choice_of(loop.adapter) in QUANTIZED
        assert [loop.is_next_exact() for _ in range(18)] == [False, *[True] * 17]
    assert choice_of(loop.adapter) not in LOSSY


@on_ranks(GRAPH)
def test_a_tape_judges_its_optimizer_and_counts_the_steps_that_a_scaler_skips(me: Rank) -> None:
    scaler = getattr(keras.optimizers, "LossScaleOptimizer", None)
    scaler = scaler or keras.mixed_precision.LossScaleOptimizer
    loop = TapeLoop(me, scaler(keras.optimizers.SGD(0.1))).train(2).train(4, np.inf).train(1)
    assert not ruled_out_for(loop.adapter) >= QUANTIZED
    if hasattr(keras.optimizers, "Adafactor"):
        with slow_link(*SLOW):
            loop = TapeLoop(me, keras.optimizers.Adafactor()).train(STEPS)
            assert choice_of(loop.adapter) == "host-fp16"
            assert [loop.is_next_exact() for _ in range(3)] == [False, True, True]


@on_ranks(GRAPH)
def test_a_tape_has_horovods_bits_with_adasum_its_compressor_or_the_baseline(me: Rank) -> None:
    class Tripling(hvd.Compression.none):
        compress = staticmethod(lambda tensor: (3 * tensor, None))
        decompress = staticmethod(lambda tensor, _: tensor / 3)

    def assert_horovods(**how):
        theirs = TapeLoop(me, None, "horovod", **how)
        with warned(me), slow_link(*SLOW):
            ours = TapeLoop(me, keras.optimizers.SGD(0.1), **how).train(12)
        theirs.weights.assign(ours.weights.numpy())
        batch = next(ours.batches)
        np.testing.assert_array_equal(ours.gradients(*batch)[1], theirs.gradients(*batch)[1])

    assert_horovods(compression=Tripling)
    assert_horovods(op=hvd.Adasum)
    with mock.patch.dict(os.environ, GOSSIP_HVD_METHOD="baseline"):
        assert_horovods()
        loop = TapeLoop(me, keras.optimizers.SGD(0.1)).train(1 + 2 * me.rank)
        assert hvd.join() == 1
        assert hvd.gossip_of([loop.weights]).round >= 1
        hvd.average_variables([loop.weights])
    assert len({*me.gather(loop.weights.numpy().tobytes())}) == 1


@on_ranks(BOTH)
def test_the_baseline_keeps_horovods_all_reduce_and_our_callbacks(me: Rank) -> None:
    x, y = batches(me, 20)
    with mock.patch.dict(os.environ, GOSSIP_HVD_METHOD="baseline"), slow_link(*SLOW):
        model = compiled(keras.optimizers.SGD(0.1))
        fit(model, x, y, callbacks=[hvd.callbacks.GossipCallback()])
    np.testing.assert_allclose(model.get_weights()[0], by_horovod(0.1, x, y), atol=1e-5)
    assert (model.optimizer.gossip.round, model.optimizer.process_set.size()) == (20, 2)


@on_ranks(BOTH)
def test_one_line_names_the_step_of_a_nan_or_an_interval_around_it(me: Rank) -> None:
    x, y = batches(me, 34)
    x[19, 0, 0] = np.nan if me.rank else 0
    in_fp16 = "of step 20." if keras.backend.backend() == "torch" else "one of steps 1 to 3"
    for choice, when in (("accurate-4", "of step 20."), ("host-fp16", in_fp16)):
        with mock.patch.dict(os.environ, GOSSIP_HVD_CHOICE=choice), warned(me, when):
            fit(compiled(keras.optimizers.SGD(0.1)), x, y)


def two_layers():
    keras.utils.set_random_seed(0)
    layers = (keras.layers.Dense(WIDTH, use_bias=False) for _ in range(2))
    return keras.Sequential([keras.Input((WIDTH,)), *layers])


def with_local_first_layer(x, y, passes, divisor):
    """Return both kernels after SGD with momentum; Horovod averages the second one's gradients."""
    on_torch = keras.backend.backend() == "torch"
    horovod = import_module("horovod.torch" if on_torch else "horovod.tensorflow")
    tensor = import_module("torch").from_numpy if on_torch else import_module("tensorflow").constant
    weights = np.array(two_layers().get_weights())
    sums, velocity = np.zeros((2, *weights.shape), np.float32)
    for count, (inputs, labels) in enumerate(zip(x, y, strict=True), 1):
        hidden = inputs @ weights[0]
        error = 2 * (hidden @ weights[1] - labels) / labels.size
        sums += inputs.T @ error @ weights[1].T / divisor, hidden.T @ error
        if count % passes == 0:
            sums[1] = horovod.allreduce(tensor(sums[1]), name="control").numpy()
            velocity = 0.5 * velocity - 0.1 * sums
            weights, sums = weights + velocity, 0 * sums
    return weights


@on_ranks(BOTH)
def test_local_layers_are_trained_by_horovods_rule(me: Rank) -> None:
    x, y = batches(me, 8)
    for method, passes, scales in (("", 1, True), ("baseline", 2, False)):
        model, sgd = two_layers(), keras.optimizers.SGD(0.1, momentum=0.5)
        how = {"backward_passes_per_step": passes, "scale_local_gradients": scales}
        with mock.patch.dict(os.environ, GOSSIP_HVD_METHOD=method), warned(me):
            optimizer = hvd.PartialDistributedOptimizer(sgd, local_layers=model.layers[0], **how)
            model.compile(optimizer, "mse")
            fit(model, x, y, callbacks=[hvd.callbacks.GossipCallback(merge="end")])
        expected = with_local_first_layer(x, y, passes, me.size if scales else 1)
        np.testing.assert_allclose(model.get_weights(), expected, atol=1e-4)
    with pytest.raises(hvd.ConfigError, match="cannot gossip"):
        hvd.PartialDistributedOptimizer("sgd", local_layers=model.layers, method="crossover")


@on_ranks(BOTH)
def test_join_and_checkpoints_leave_local_variables_to_each_rank(me: Rank) -> None:
    model, sgd = two_layers(), keras.optimizers.SGD(0.1, momentum=0.5)
    model.compile(hvd.PartialDistributedOptimizer(sgd, local_layers=model.layers[:1]), "mse")
    fit(model, *batches(me, 2 + me.rank))
    hvd.join()
    saving = hvd.callbacks.GossipCheckpoint(me.new_path())
    saving.set_model(model)
    saving.save(0)
    model.layers[0].set_weights([np.zeros((WIDTH, WIDTH))])
    saving.restore()
    for pair in (model.weights, sgd.momentums):
        assert [len({*me.gather(one.numpy().tobytes())}) for one in pair] == [2, 1]


def restored_from_merge(saving, variables):
    """Return the values of variables after a restore that merges, and the warnings."""
    for one in variables:
        one.assign(np.full(one.shape, 7, np.float32))
    with mock.patch.object(Manifest, "same_as", return_value=False), lines() as said:
        saving.restore()
    return [one.numpy() for one in variables], "".join(said)


@on_ranks(BOTH)
def test_a_merged_restore_does_not_average_local_variables(me: Rank) -> None:
    model, sgd = two_layers(), keras.optimizers.SGD(0.1, momentum=0.5)
    model.compile(hvd.PartialDistributedOptimizer(sgd, local_layers=model.layers[:1]), "mse")
    saving = hvd.callbacks.GossipCheckpoint(me.new_path())
    fit(model, *batches(me, 2), callbacks=[saving])
    variables = [*model.weights, *sgd.momentums]
    saved = np.array([one.numpy() for one in variables])
    assert [len({*me.gather(one.tobytes())}) for one in saved] == [2, 1, 2, 1]
    found, said = restored_from_merge(saving, variables)
    np.testing.assert_array_equal(found, saved)
    assert "leaves out" not in said
    with mock.patch.multiple(Merge, ranks=me.size + 1, differs=lambda *_, **__: True):
        found, said = restored_from_merge(saving, variables)
    saved[::2] = 7  # Another number of ranks has saved them.
    np.testing.assert_array_equal(found, saved)
    assert ("restore leaves out" in said) == (not me.rank)


@on_ranks(GRAPH)
def test_tapes_and_an_optimizer_of_tensorflow_1_give_horovods_gradients(me: Rank) -> None:
    tf = import_module("tensorflow")
    theirs, ours = map(import_module, ("horovod.tensorflow", "gossip_hvd.tensorflow"))

    def gradients(library, *, of_input):
        weights, x = [tf.Variable([1.0, 2.0]), tf.Variable([3.0, 4.0])], tf.fill([2], 1.0 + me.rank)
        found = []
        for op in (hvd.Average, hvd.Sum):
            with tf.GradientTape() as plain:
                plain.watch(x)
                loss = tf.reduce_sum((weights[0] * weights[1] * x) ** 2)
            tape = library.PartialDistributedGradientTape(plain, op=op)
            tape.register_local_source(weights[0])
            parts = tape.get_local_and_global_gradients(loss, weights + [x] * of_input)
            found += [[gradient.numpy().tolist() for _, gradient in part] for part in parts]
        return found

    def stepped(library):
        weight = tf.Variable(1.0)
        optimizer = library.DistributedOptimizer(tf.compat.v1.train.GradientDescentOptimizer(0.5))
        optimizer.minimize(lambda: me.rank * weight, var_list=[weight])
        return float(weight)

    assert gradients(ours, of_input=False) == gradients(theirs, of_input=False)
    with mock.patch.dict(os.environ, GOSSIP_HVD_METHOD="baseline"):
        assert gradients(ours, of_input=True) == gradients(theirs, of_input=True)
    assert stepped(ours) == stepped(theirs) == 0.75


@on_ranks(GRAPH)
def test_a_tape_may_feed_a_distributed_optimizer(me: Rank) -> None:
    with warned(me, "twice"):
        loop = TapeLoop(me, hvd.DistributedOptimizer(keras.optimizers.SGD(0.1))).train(3)
    x, y = batches(me, 100)
    np.testing.assert_allclose(loop.weights.numpy(), by_horovod(0.1, x[:3], y[:3]), atol=1e-5)

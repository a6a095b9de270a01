"""Backward timing under Keras: buckets leave before backward ends, and the values are right."""

from __future__ import annotations

import os
import time
import warnings
from contextlib import nullcontext
from unittest import mock

import numpy as np
import pytest
from any_keras import apply, keras
from blocked import causes_of_blocking
from keras_models import (
    BOTH,
    CLASSES,
    FEATURES,
    LAYERS,
    assert_nodes_agree,
    backend,
    compiled,
    data,
    on,
    values,
)
from launch import SLOWER, launch
from rank import Rank
from ranks import Job, on_ranks
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.tensorflow.keras.nesting import variables_of

SIBLINGS = Job(3, "auto", 2)
PAIR = Job(2)
WIDTH, STEPS = 184, 6
"""A square kernel of this width fills a bucket."""

LOSS = keras.losses.SparseCategoricalCrossentropy(from_logits=True)


class Gate:
    """Stands behind the first layer, and can hold up backward there until weights have left."""

    def __init__(self) -> None:
        self.action = lambda: None

    def __call__(self, x):
        if backend() == "torch":
            if x.requires_grad:
                x.register_hook(lambda _: self.action())
            return x
        import tensorflow as tf

        def on_host(gradient):
            self.action()
            return gradient

        def backward(gradient):
            passed = tf.numpy_function(on_host, [gradient], gradient.dtype, stateful=False)
            return tf.ensure_shape(passed, gradient.shape)

        return tf.custom_gradient(lambda x: (tf.identity(x), backward))(x)

    def assert_sends_early(self, gossip, step) -> None:
        """Make a step whose backward ends only when this rank has sent a part of a kernel."""
        enough, seen = gossip.bytes_sent + WIDTH * WIDTH, []

        def wait() -> None:
            deadline = time.monotonic() + 10 * SLOWER
            while gossip.bytes_sent < enough and time.monotonic() < deadline:
                time.sleep(0.005)
            seen.append(gossip.bytes_sent >= enough)

        self.action = wait
        with hooks_wait_for_averages() if backend() == "torch" else nullcontext():
            step()
        self.action = lambda: None
        assert seen == [True]


def deep(gate=None):
    """A model with four buckets."""
    keras.utils.set_random_seed(7)
    first, *hidden = (LAYERS.Dense(WIDTH, activation="tanh") for _ in range(5))
    gates = [LAYERS.Lambda(lambda x: gate(x), output_shape=(WIDTH,))] if gate else []
    inputs, last = LAYERS.Input((FEATURES,)), LAYERS.Dense(CLASSES)
    return keras.Sequential([inputs, first, *gates, *hidden, last])


def train(me: Rank, optimizer, gate=None, **options):
    distributed = hvd.DistributedOptimizer(optimizer, **options)
    model = compiled(distributed, deep(gate))
    for _ in range(STEPS):
        model.train_on_batch(*data(me.rank))
    return model


def check_against_blocking(me: Rank, make, tolerance=1e-6, **options):
    gate = Gate()
    model = train(me, make(), gate, **options)
    blocking = train(me, make(), timing="blocking", **options)
    assert_nodes_agree(me, model)
    np.testing.assert_allclose(values(model), values(blocking), rtol=0, atol=tolerance)
    gate.assert_sends_early(model.optimizer.gossip, lambda: model.train_on_batch(*data(me.rank)))
    return model


def hooks_wait_for_averages():
    """Only a hook sends an averaged bucket, and a peer may request several as one message.

    So no bucket may be left when the gate holds up backward.
    """
    from gossip_hvd.torch.keras_backend.average import PendingAverage

    def wait(average, is_done=PendingAverage.is_done):
        while not is_done(average):
            time.sleep(0.001)
        return True

    return mock.patch.object(PendingAverage, "is_done", wait)


def momentum(**more):
    return keras.optimizers.SGD(0.02, momentum=0.9, **more)


def own_step(me: Rank, model, optimizer, change=lambda gradients: gradients):
    """Return a step of a custom loop, which changes the gradients before it applies them."""
    (x, y), variables = data(me.rank), model.trainable_variables

    def on_torch() -> None:
        model.zero_grad()
        optimizer.scale_loss(LOSS(y, model(x))).backward()
        apply(optimizer, change([v.value.grad for v in variables]), variables)

    if backend() == "torch":
        return on_torch
    import tensorflow as tf

    def on_tensorflow() -> None:
        with tf.GradientTape() as tape:
            loss = LOSS(y, model(x))
        apply(optimizer, change(tape.gradient(loss, variables)), variables)

    return tf.function(on_tensorflow, autograph=False)


@pytest.mark.extended
@pytest.mark.release(except_rows="tensorflow")
@on_ranks(on(BOTH, [SIBLINGS]))
def test_gossip_leaves_during_backward_with_the_result_of_blocking(me: Rank) -> None:
    check_against_blocking(me, momentum)


@pytest.mark.release
@on_ranks(on(BOTH, [SIBLINGS]))
def test_allreduce_leaves_during_backward_with_the_result_of_blocking(me: Rank) -> None:
    check_against_blocking(me, momentum, method="allreduce")


@on_ranks(on(BOTH, [PAIR]))
def test_a_loss_scaler_overlaps_and_survives_an_overflow(me: Rank) -> None:
    def scaled():
        adam = keras.optimizers.legacy.Adam if KERAS_2 else keras.optimizers.AdamW
        return keras.optimizers.LossScaleOptimizer(adam(epsilon=1e-3), dynamic_growth_steps=3)

    model = check_against_blocking(me, scaled)
    x, y = data(me.rank)
    model.train_on_batch(x * np.float32("nan" if me.rank else 1), y)
    first, second = me.gather(values(model))
    np.testing.assert_allclose(first, second, atol=1e-6, equal_nan=False)


@on_ranks(on(BOTH, [PAIR]))
def test_global_clipping_overlaps_and_resumes_exactly(me: Rank) -> None:
    model = check_against_blocking(me, lambda: momentum(global_clipnorm=0.5), tolerance=1e-4)
    gossip, variables = model.optimizer.gossip, [*model.weights, *variables_of(model.optimizer)]
    state, saved, ends = gossip.state_dict(), [v.numpy().copy() for v in variables], []
    for _ in range(2):
        for _ in range(3):
            model.train_on_batch(*data(me.rank))
        ends.append(values(model))
        for variable, value in zip(variables, saved, strict=True):
            variable.assign(value)
        gossip.load_state_dict(state)
    np.testing.assert_array_equal(*ends)


@pytest.mark.release
@on_ranks(on(BOTH, [SIBLINGS]))
def test_a_loop_that_clips_by_itself_is_right_and_records_the_cause(me: Rank) -> None:
    def clip(gradients):
        if backend() == "tensorflow":
            import tensorflow as tf

            return tf.clip_by_global_norm(gradients, 0.1)[0]
        if me.rank == 1:  # Its node must notice.
            gradients[-2].data.clamp_(-0.01, 0.01)
        return gradients

    found = []
    with causes_of_blocking() as causes:
        for timing in (None, "blocking"):
            model = compiled(hvd.DistributedOptimizer(momentum(), timing=timing), deep())
            step = own_step(me, model, model.optimizer, clip)
            for _ in range(15):
                step()
            found.append(values(model))
    np.testing.assert_allclose(*found, atol=1e-6)
    assert any("global_clipnorm" in last for last in me.gather(causes[-1]))


@pytest.mark.release
@on_ranks(on(BOTH, [SIBLINGS]))
def test_fit_ends_with_its_data_and_a_rank_without_data_follows(me: Rank) -> None:
    model, steps = compiled(hvd.DistributedOptimizer(momentum()), deep()), 17
    x, y = data(me.rank)
    with causes_of_blocking() as causes, warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Keras says that the data have ended.
        model.fit(((x, y) for _ in range(3 if me.rank == 1 else steps)), verbose=0)
        hvd.join()
    assert model.optimizer.gossip.round == steps
    assert_nodes_agree(me, model)
    assert sum(map(bool, causes)) < 12, causes


@on_ranks(on(BOTH, [PAIR]))
def test_a_custom_loop_overlaps_and_goes_on_after_an_error_in_backward(me: Rank) -> None:
    gate = Gate()
    model = compiled(hvd.DistributedOptimizer(momentum()), deep(gate))
    step = own_step(me, model, model.optimizer)
    for _ in range(3):
        step()
    gate.assert_sends_early(model.optimizer.gossip, step)
    if me.rank == 0:
        gate.action = lambda: 1 / 0
        with pytest.raises(Exception, match="division by zero"):
            step()
        gate.action = lambda: None
    for _ in range(2):
        step()
    np.testing.assert_allclose(*me.gather(values(model)), atol=1e-6)
    if backend() == "torch" and me.rank == 0:  # No round may begin, or the merge would hang.
        model(data(0)[0]).sum().backward()
    hvd.average_variables(model.weights)


@pytest.mark.release
@on_ranks(on(BOTH[:1], [PAIR]))
def test_a_tape_sends_during_backward_with_the_result_of_blocking(me: Rank) -> None:
    import tensorflow as tf

    from gossip_hvd.tensorflow import DistributedGradientTape

    def trained_by_tape(gate, timing):
        model, (x, y) = compiled(momentum(), deep(gate)), data(me.rank)

        @tf.function(autograph=False)
        def step():
            with tf.GradientTape() as tape:
                loss = LOSS(y, model(x))
            gradients = DistributedGradientTape(tape, timing=timing).gradient(loss, model.weights)
            apply(model.optimizer, gradients, model.weights)

        for _ in range(STEPS):
            step()
        return model, step

    gate = Gate()
    (model, step), (blocking, _) = trained_by_tape(gate, None), trained_by_tape(None, "blocking")
    np.testing.assert_allclose(values(model), values(blocking), atol=1e-6)
    gate.assert_sends_early(hvd.gossip_of(model.weights), step)


BOUND_TO_ONE_CORE = """
import os
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
del os.environ["TF_NUM_INTEROP_THREADS"]
import tensorflow as tf
import gossip_hvd.{module} as hvd
from gossip_hvd.tensorflow.threads import has_threads_for_overlap
assert not has_threads_for_overlap()
hvd.init()
assert has_threads_for_overlap()
assert tf.config.threading.get_inter_op_parallelism_threads() == 2
"""


@pytest.mark.release
@pytest.mark.parametrize("module", ["keras", "tensorflow"])
def test_a_rank_that_is_bound_to_one_core_gets_a_second_inter_op_thread(module) -> None:
    pytest.importorskip("tensorflow")
    program, environ = BOUND_TO_ONE_CORE.format(module=module), {"KERAS_BACKEND": "tensorflow"}
    outcome = launch(program, 1, environ=environ, cold=True)
    assert outcome.code == 0, outcome.text


@pytest.mark.extended
@on_ranks(on(["tensorflow"], [PAIR]))
def test_a_job_with_one_inter_op_thread_does_not_overlap(me: Rank) -> None:
    model = compiled(hvd.DistributedOptimizer(momentum()), deep())
    with (
        causes_of_blocking() as causes,
        mock.patch.dict(os.environ, {"TF_NUM_INTEROP_THREADS": "1"}),
    ):
        for _ in range(3):
            model.train_on_batch(*data(me.rank))
    assert "one inter-op thread" in causes[-1]


@on_ranks(on(["keras-torch"], [PAIR]))
def test_gradients_of_autograd_grad_overlap_as_keras_takes_them_under_jit_compile(me: Rank) -> None:
    import torch

    def step(model):
        loss = model.optimizer.scale_loss(LOSS(y, model(x)))
        gradients = torch.autograd.grad(loss, [one.value for one in model.weights])
        apply(model.optimizer, gradients, model.weights)

    (x, y), gate = data(me.rank), Gate()
    model = compiled(hvd.DistributedOptimizer(momentum()), deep(gate))
    blocking = compiled(hvd.DistributedOptimizer(momentum(), timing="blocking"), deep())
    for one in [model] * 4 + [blocking] * 4:
        step(one)
    np.testing.assert_allclose(values(model), values(blocking), rtol=0, atol=1e-6)
    gate.assert_sends_early(model.optimizer.gossip, lambda: step(model))

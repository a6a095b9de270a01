"""Under Keras and with a tape: options between nodes, and weights that change from outside."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from any_keras import keras
from keras_models import lines
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd
from gossip_hvd import messages

TAPES = [Job(2, adapter="tensorflow")]
BACKENDS = [*TAPES, Job(2, adapter="keras-torch")]
SHAPE = (48, 32)
OUTER = {"method": "diloco", "period": 2}


def gradient(data: int, step: int) -> Any:
    return np.random.default_rng([data, step]).normal(size=SHAPE).astype("float32")


class WithOptimizer:
    def __init__(self, first: float = 1.0, **options: Any) -> None:
        self.weight = keras.Variable(np.full(SHAPE, first, "float32"))
        self.optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.01), **options)

    def step(self, values: Any) -> None:
        self.optimizer.apply_gradients([(keras.ops.convert_to_tensor(values), self.weight)])

    def train(self, data: int, steps: int = 3, scale: float = 1.0) -> Any:
        for step in range(steps):
            self.step(scale * gradient(data, step))
        return np.array(self.weight.numpy())


class WithTape(WithOptimizer):
    def __init__(self, first: float = 1.0, **options: Any) -> None:
        import tensorflow as tf

        self.weight, self.options = tf.Variable(np.full(SHAPE, first, "float32")), options

    def step(self, values: Any) -> None:
        import tensorflow as tf

        from gossip_hvd.tensorflow import DistributedGradientTape

        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(self.weight * values)
        tape = DistributedGradientTape(tape, **self.options)
        self.weight.assign_sub(0.01 * tape.gradient(loss, self.weight))


def loops(me: Rank) -> list[type[WithOptimizer]]:
    return [WithOptimizer, WithTape] if me.job.adapter == "tensorflow" else [WithOptimizer]


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(BACKENDS)
def test_fp16_halves_the_bytes_of_allreduce_and_other_options_are_named_once(me: Rank) -> None:
    fp16 = {"compression": hvd.Compression.fp16}
    for loop in loops(me):
        with lines() as said:
            exact, half = loop(method="allreduce"), loop(method="allreduce", **fp16)
            assert 0 < np.abs(exact.train(me.rank) - half.train(me.rank)).max() < 1e-4
        whole, sent = (hvd.gossip_of([one.weight]).bytes_sent for one in (exact, half))
        assert (2 * sent, said) == (whole, [])
        for word, options in {
            "wire_dtype": {"method": "crossover", **fp16},
            "timing": {"method": "local_sgd", "timing": "awc"},
            "device_dense": {"method": "crossover", "device_dense": "/cpu:0"},
        }.items():
            messages.forget("options", "no overlap")  # A job gives each piece of advice once.
            with lines() as said:
                loop(**options).train(me.rank)
            assert [word in line for line in said] == [True] * (me.rank == 0), said


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(BACKENDS)
def test_a_broadcast_after_each_epoch_keeps_the_methods_state(me: Rank) -> None:
    for loop in loops(me):
        sent, plain = loop(**OUTER), loop(**OUTER)
        for _ in range(3):
            np.testing.assert_array_equal(sent.train(0), plain.train(0), f"{loop}")
            hvd.broadcast_variables([sent.weight], root_rank=1)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(BACKENDS)
def test_assigned_weights_are_not_moved_by_the_methods_state(me: Rank) -> None:
    for loop in loops(me):
        for broadcast in (True, False) if loop is WithOptimizer else (True,):
            one = loop(**OUTER)
            one.train(me.rank)
            if me.rank == 0 or not broadcast:
                one.weight.assign(np.full(SHAPE, 5, "float32"))
            if broadcast:
                hvd.broadcast_variables([one.weight], root_rank=0)
            np.testing.assert_array_equal(one.train(me.rank, scale=0), 5)


@on_ranks(TAPES)
def test_a_broadcast_after_the_first_step_leaves_nothing_of_the_first_weights(me: Rank) -> None:
    import tensorflow as tf

    from gossip_hvd.tensorflow import broadcast_variables

    for way in (lambda function: function, tf.function):
        one = WithTape(first=me.rank + 1, method="diloco", period=3)
        one.train(me.rank, 1, scale=0)
        way(lambda one=one: broadcast_variables([one.weight], root_rank=0))()
        np.testing.assert_array_equal(one.train(me.rank, scale=0), 1)

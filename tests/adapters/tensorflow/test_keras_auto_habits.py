"""Keras optimizers that skip steps, and restored states, while ``method="auto"`` changes method."""

from __future__ import annotations

import tempfile
from importlib import import_module
from unittest import mock

import numpy as np
import pytest
from any_keras import keras
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from slow_link import slow_link
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.auto.findings import SKIPPED_STEPS
from gossip_hvd.engine.weights.equal_replicas import PERIOD
from gossip_hvd.tensorflow.keras.nesting import variables_of

pytestmark = pytest.mark.oldest

GRAPH = [Job(2, adapter="tensorflow")]
BOTH = GRAPH if KERAS_2 else [*GRAPH, Job(2, adapter="keras-torch")]
ROWS = 8


class Training:
    """A regression; rank 1 meets the bad batches."""

    def __init__(self, me, optimizer, method="auto", width=16):
        keras.utils.set_random_seed(0)
        layer = keras.layers.Dense(width, use_bias=False)
        self.model = keras.Sequential([keras.Input((width,)), layer])
        self.me, self.random, self.width = me, np.random.default_rng(me.rank), width
        self.compile(optimizer, method)

    def compile(self, optimizer, method="auto"):
        self.model.compile(hvd.DistributedOptimizer(optimizer, method=method), "mse")
        self.optimizer = self.model.optimizer

    def train(self, steps, *, is_bad=False):
        inputs, noise = self.random.normal(size=(2, ROWS * steps, self.width)).astype(np.float32)
        inputs[0, 0] = np.nan if is_bad and self.me.rank == 1 else 0
        self.model.fit(inputs, inputs + 4 * noise, batch_size=ROWS, shuffle=False, verbose=0)
        return self

    @property
    def numbers(self):
        """The loss scale, and the counts of steps."""
        return [float(one.numpy()) for one in variables_of(self.optimizer) if not len(one.shape)]

    @property
    def is_equal_everywhere(self):
        variables = [*self.model.weights, *variables_of(self.optimizer)]
        values = np.concatenate([np.ravel(one.numpy()) for one in variables])
        assert np.isfinite(values).all()
        return len(set(self.me.gather(values.tobytes()))) == 1


def loss_scaling():
    inner, kind = keras.optimizers.Adam(1e-3), keras.mixed_precision.LossScaleOptimizer
    return kind(inner, initial_scale=1024.0, dynamic_growth_steps=3)


@on_ranks([Job(2, "world", adapter=job.adapter) for job in BOTH])
def test_the_loss_scale_is_that_of_horovods_all_reduce(me: Rank) -> None:
    def numbers(run):
        return [run.train(1, is_bad=step in (1, 3, 5, 6, 9)).numbers for step in range(12)]

    control = Training(me, loss_scaling(), "allreduce")
    assert control.optimizer._gossip_adapter.model.delegated
    with scripted({1: "host", 3: "gossip", 6: "gossip-delayed", 10: "host"}):
        run = Training(me, loss_scaling())
        assert numbers(run) == numbers(control)
    assert 32.0 in run.numbers
    assert run.is_equal_everywhere


@on_ranks(BOTH)
def test_every_all_reduce_gets_equal_replicas_and_a_plain_optimizer_no_votes(me: Rank) -> None:
    with scripted({2: "gossip-delayed", 6: "host", PERIOD + 4: "gossip-int4"}):
        run = Training(me, keras.optimizers.Adam(1e-3)).train(5)
        state = hvd.elastic.KerasState(run.model, run.optimizer)
        assert not run.is_equal_everywhere
        assert not run.optimizer.gossip._model.engine.finite_vote.is_on
        assert run.train(1).is_equal_everywhere
        state.restore()
        assert not run.is_equal_everywhere
        assert run.train(1).is_equal_everywhere
        run.model.set_weights([one + me.rank for one in run.model.get_weights()])
        assert run.train(PERIOD - 6).is_equal_everywhere
        assert not run.train(6).is_equal_everywhere
        run.compile(keras.optimizers.Adam(1e-3))
        assert run.train(1).is_equal_everywhere


class SkipsLargeNorms(keras.optimizers.SGD):
    limit = np.inf

    def apply(self, grads, trainable_variables=None):
        tf, step = import_module("tensorflow"), super().apply
        if tf.linalg.global_norm(grads) < self.limit:
            step(grads, trainable_variables)


@pytest.mark.skipif(KERAS_2, reason="its optimizers have no apply")
@on_ranks(GRAPH)
def test_an_optimizer_that_skips_more_steps_under_gossip_is_a_finding(me: Rank) -> None:
    tf, variable = import_module("tensorflow"), keras.Variable(np.zeros(2, np.float32))
    with scripted({8: "gossip"}):
        optimizer = hvd.DistributedOptimizer(SkipsLargeNorms(0.1), method="auto")
        optimizer.limit, gradient = 0.9, tf.one_hot(me.rank, 2)
        optimizer.apply([gradient], [variable])
        with mock.patch.object(
            optimizer.gossip._model.engine.tuner, "take_finding"
        ) as take_finding:
            for _ in range(13):
                optimizer.apply([gradient], [variable])
    assert int(optimizer.iterations) == 8
    assert [call.args[0].topic for call in take_finding.call_args_list].count(SKIPPED_STEPS) == 1


@pytest.mark.release
@on_ranks([Job(4, adapter="tensorflow")])
def test_gossip_ends_at_a_rate_that_only_all_reduce_bears(me: Rank) -> None:
    random = np.random.default_rng(0)
    x = random.random((200 * 64 * me.size, 64), dtype="float32")
    y = x @ random.normal(size=(64, 128)) / 8 + 0.3 * random.normal(size=(len(x), 128))

    def loss_after(optimizer, rows, batch):
        keras.utils.set_random_seed(0)
        model = keras.Sequential([keras.Input((64,)), keras.layers.Dense(128)])
        model.compile(optimizer, "mse")
        model.fit(x[rows], y[rows], batch_size=batch, shuffle=False, verbose=0)
        return model.evaluate(x, y, batch_size=4096, verbose=0)

    exact = loss_after(keras.optimizers.SGD(5.0), slice(None), 64 * me.size)
    with slow_link(1.0, 12.0) as told:
        ours = hvd.DistributedOptimizer(keras.optimizers.SGD(5.0), method="auto", timing="delayed")
        loss = loss_after(ours, slice(me.rank, None, me.size), 64)
    assert me.rank or any("the replicas were drifting apart" in line for line in told), told
    assert ours.gossip.method.needs.replicated
    assert loss < 1.1 * exact, (loss, exact, told)


@on_ranks(GRAPH)
def test_a_factored_state_keeps_the_all_reduce(me: Rank) -> None:
    with slow_link(1.0, 12.0) as told:
        run = Training(me, keras.optimizers.Adafactor(1e-3), width=192).train(80)
    assert any("of Adafactor has no mean" in line for line in told)
    assert run.is_equal_everywhere


@on_ranks(GRAPH)
def test_a_saved_model_keeps_an_option_that_is_false(me: Rank) -> None:
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)])
    options = {"method": "auto", "lr_correction": False}
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(), **options), "mse")
    with tempfile.TemporaryDirectory() as folder:
        model.save(path := f"{folder}/a.keras")
        assert hvd.load_model(path).optimizer._wrapping.options.lr_correction is False

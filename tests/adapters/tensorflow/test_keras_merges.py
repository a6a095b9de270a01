"""``fit`` merges by itself if the script has asked for gossip; the default keeps one model."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

import numpy as np
import pytest
from any_keras import keras
from rank import Rank
from ranks import Job, on_ranks
from slow_link import slow_link
from warned import warned
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.engine.rounds import RoundRunner

pytestmark = [pytest.mark.default_method, pytest.mark.oldest]

GRAPH = [Job(2, adapter="tensorflow")]
BOTH = GRAPH if KERAS_2 else [*GRAPH, Job(2, adapter="keras-torch")]
DELAYED = {"method": "crossover", "timing": "delayed"}  # Two nodes then have different weights.
ROWS, WIDTH = 8, 64
HELD_OUT = 2 * (np.random.default_rng(99).normal(size=(ROWS, WIDTH)).astype(np.float32),)


class Training:
    def __init__(self, me, optimizer=None, **options):
        keras.utils.set_random_seed(0)
        layers = [keras.layers.Dense(WIDTH) for _ in range(2)]
        self.me, self.model = me, keras.Sequential([keras.Input((WIDTH,)), *layers])
        optimizer = optimizer or keras.optimizers.SGD(0.01)
        self.model.compile(hvd.DistributedOptimizer(optimizer, **options), "mse")
        self.random = np.random.default_rng(me.rank)

    def fit(self, steps, **arguments):
        x = self.random.normal(size=(ROWS * steps, WIDTH)).astype(np.float32)
        return self.model.fit(x, self.noisy(x), ROWS, verbose=0, **arguments).history

    def noisy(self, x):
        return x + self.random.normal(0, 10, x.shape).astype(np.float32)

    @property
    def weights(self):
        return np.concatenate([one.ravel() for one in self.model.get_weights()]).tobytes()

    def is_same(self, value):
        return len({repr(one) for one in self.me.gather(value)}) == 1

    def recording(self, hook):
        """Return a callback, and the list of the weights that it has seen."""
        seen = []
        hooks = {hook: lambda *_, **__: seen.append(self.weights)}
        return keras.callbacks.LambdaCallback(**hooks), seen


@contextmanager
def gossip_pays():
    """Yield the names of the methods of all rounds, on a slow link between two nodes."""
    methods, run = [], RoundRunner.run

    def noting(rounds, *arguments, **more):
        methods.append(rounds.method.name)
        return run(rounds, *arguments, **more)

    with slow_link(1.0, 12.0) as told, mock.patch.object(RoundRunner, "run", noting):
        yield methods, told


@on_ranks(BOTH)
def test_what_rank_0_alone_validates_and_saves_is_the_model_of_all(me: Rank) -> None:
    run, path = Training(me, **DELAYED), f"{me.new_path()}.weights.h5"
    saving = keras.callbacks.ModelCheckpoint(path, save_weights_only=True)
    for of_rank_0 in ({"validation_data": HELD_OUT}, {"callbacks": [saving]}):
        recorder, seen = run.recording("on_epoch_end")
        given = {} if me.rank else of_rank_0
        with warned(me):
            run.fit(3, epochs=2, **given | {"callbacks": [*given.get("callbacks", ()), recorder]})
        assert run.is_same(seen)
    me.settle()
    run.model.load_weights(path)
    assert run.weights == seen[-1]


@on_ranks(BOTH)
def test_without_a_validation_the_method_is_undisturbed_until_the_end(me: Rank) -> None:
    runs = [Training(me, **DELAYED) for _ in range(2)]
    (plain, seen), (other, replicas) = (run.recording("on_epoch_end") for run in runs)
    runs[0].fit(3, epochs=2, callbacks=[plain], shuffle=False)
    never = hvd.callbacks.GossipCallback(merge=None, distance=False)
    runs[1].fit(3, epochs=2, callbacks=[other, never], shuffle=False, validation_data=HELD_OUT)
    assert seen == replicas
    assert runs[0].is_same(runs[0].weights)
    assert not runs[1].is_same(runs[1].weights)
    hvd.average_variables(runs[1].model.weights)
    assert runs[0].weights == runs[1].weights


@on_ranks(BOTH)
def test_a_checkpoint_inside_an_epoch_has_the_merged_model(me: Rank) -> None:
    run, path = Training(me, **DELAYED), f"{me.new_path()}.weights.h5"
    recorder, seen = run.recording("on_batch_end")
    saving = keras.callbacks.ModelCheckpoint(path, save_weights_only=True, save_freq=4)
    with warned(me):
        run.fit(5, epochs=2, callbacks=[recorder] if me.rank else [saving, recorder])
    assert [step for step, one in enumerate(seen, 1) if run.is_same(one)] == [4, 8]


@on_ranks(BOTH)
def test_ranks_may_have_different_numbers_of_batches_and_of_epochs(me: Rank) -> None:
    run = Training(me, **DELAYED)
    assert run.is_same(run.fit(2 + me.rank, epochs=2, validation_data=HELD_OUT)["val_loss"])
    run.fit(2, epochs=1 + 2 * me.rank)
    assert run.is_same([run.weights, run.model.optimizer.gossip.round])
    if me.rank:
        run.fit(2)
    hvd.join()
    hvd.average_variables(run.model.weights)


@pytest.mark.skipif(KERAS_2, reason="it has no such callback")
@on_ranks(GRAPH)
def test_a_moving_average_of_the_weights_is_merged_too(me: Rank) -> None:
    run = Training(me, keras.optimizers.SGD(0.01, use_ema=True, ema_momentum=0.5), **DELAYED)
    swapping = keras.callbacks.SwapEMAWeights()
    assert run.is_same(run.fit(3, callbacks=[swapping], validation_data=HELD_OUT)["val_loss"])


@on_ranks(BOTH)
def test_the_default_keeps_one_model_where_method_auto_gossips(me: Rank) -> None:
    for options in ({}, {"method": "auto"}):
        with gossip_pays() as (methods, _), warned(me):
            run = Training(me, keras.optimizers.Adam(1e-4), **options)
            recorder, seen = run.recording("on_epoch_end" if options else "on_batch_end")
            run.fit(50, epochs=2, callbacks=[recorder], validation_data=HELD_OUT)
        assert ("crossover" in methods) == bool(options)
        assert run.is_same([seen, run.weights])

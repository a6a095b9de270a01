"""Under Keras too, what ``method="auto"`` chooses bears spikes, compressors and edits."""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import pytest
from any_keras import keras
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from warned import warned
from which_keras import KERAS_2

import gossip_hvd.keras as hvd

pytestmark = pytest.mark.large_model

ON_TENSORFLOW = Job(2, adapter="tensorflow")
JOBS = [ON_TENSORFLOW, *([] if KERAS_2 else [Job(2, adapter="keras-torch")])]


def compiled(optimizer, **options):
    keras.utils.set_random_seed(0)
    layers = keras.layers.Dense(32, "tanh"), keras.layers.Dense(16)
    model = keras.Sequential([keras.Input((16,)), *layers])
    model.compile(optimizer, "mse", **options)
    return model


def fitted(model, ranks, factors, **options):
    """Take a step for each row of ``factors``, by which each rank's loss is multiplied."""
    rows = np.random.default_rng(0).normal(size=(*factors.shape, 4, 16)).astype(np.float32)
    x, weights = rows[:, ranks].reshape(-1, 16), factors[:, ranks].ravel().repeat(4)
    how = {"batch_size": 4 * len(ranks), "shuffle": False, "verbose": 0}
    model.fit(x, -x, sample_weight=weights, **how, **options)
    return np.concatenate([one.ravel() for one in model.get_weights()])


def evidence_of(model):
    return model.optimizer.gossip._model.factory.evidence


@on_ranks(JOBS)
def test_spikes_and_tiny_gradients_train_as_in_one_process(me: Rank) -> None:
    factors = np.array([[1, 1], [1, 1e13], [1e-18, 1e-18], [1, 1]])
    rule = {"learning_rate": 1e-3, "global_clipnorm": 1.0}
    expected = fitted(compiled(keras.optimizers.SGD(**rule)), [0, 1], factors)
    tiny = fitted(compiled(keras.optimizers.SGD(1e17)), [0, 1], factors[2:3])
    eager = {"run_eagerly": True} if me.job == ON_TENSORFLOW else {}
    for name, options in (("host-fp16", {}), ("host-fp16", eager), ("five-levels", {})):
        with scripted({0: name}):
            optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(**rule), method="auto")
            found = fitted(compiled(optimizer, **options), [me.rank], factors)
            np.testing.assert_allclose(found, expected, atol=1e-6 if "fp16" in name else 5e-4)
            optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1e17), method="auto")
            found = fitted(compiled(optimizer, **options), [me.rank], factors[2:3])
            np.testing.assert_allclose(found, tiny, atol=1e-6)


class MeanOfSum:
    compress = staticmethod(lambda tensor: (tensor, None))
    decompress = staticmethod(lambda tensor, _: tensor / 2)


@on_ranks(JOBS)
def test_a_compressor_of_the_script_also_runs_on_nodes_of_one_rank(me: Rank) -> None:
    expected = fitted(compiled(keras.optimizers.SGD(0.1)), [0, 1], np.ones((1, 2)))
    for method in ("auto", "crossover"):
        options = {"compression": MeanOfSum, "op": hvd.Sum, "method": method}
        model = compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), **options))
        np.testing.assert_allclose(fitted(model, [me.rank], np.ones((1, 2))), expected, atol=1e-6)
        assert evidence_of(model).known.forbids_gossip == (method == "auto")


class Gathering(keras.optimizers.SGD):
    def update_step(self, gradient, *args, **kwargs):
        hvd.allgather(gradient)
        return super().update_step(gradient, *args, **kwargs)


class Masking(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        kernel = self.model.layers[0].kernel
        kernel.assign(kernel * (np.arange(32, dtype=np.float32) % 2))


@on_ranks(JOBS)
def test_what_gossip_would_break_forbids_it(me: Rank) -> None:
    habits = {
        "": (keras.optimizers.SGD(0.1, clipnorm=0.01), []),
        "masks or constrains": (keras.optimizers.SGD(0.1), [Masking()]),
        "by value": (keras.optimizers.SGD(0.1, clipvalue=0.01), []),
    }
    if me.job == ON_TENSORFLOW:
        habits["calls a collective"] = Gathering(0.1), []
    for words, (optimizer, callbacks) in habits.items():
        with scripted({0: "allreduce"}):
            model = compiled(hvd.DistributedOptimizer(optimizer, method="auto"))
            fitted(model, [me.rank], np.ones((6, 2)), callbacks=callbacks)
        cause = evidence_of(model).against_gossip
        assert me.rank or (words in cause and bool(words) == bool(cause)), (words, cause)


@on_ranks(JOBS)
def test_a_weight_that_is_not_finite_is_named_once_under_horovods_all_reduce(me: Rank) -> None:
    factors = np.ones((34, 2))
    factors[20] = math.nan
    with scripted({0: "host"}):
        model = compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), method="auto"))
        with warned(me, "are not finite"):
            fitted(model, [me.rank], factors)


@pytest.mark.default_method
@on_ranks(JOBS)
def test_without_a_method_fit_trains_one_model_also_from_a_checkpoint_of_gossip(me: Rank) -> None:
    factors = np.ones((3, me.size), np.float32)
    expected = fitted(compiled(keras.optimizers.SGD(0.1)), [*range(me.size)], factors)
    model = compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1)))
    np.testing.assert_allclose(fitted(model, [me.rank], factors), expected, atol=1e-6)

    saving = partial(hvd.callbacks.GossipCheckpoint, me.new_path())
    adam = partial(keras.optimizers.Adam, 0.01)
    old = compiled(hvd.DistributedOptimizer(adam(), method="crossover", timing="delayed"))
    fitted(old, [me.rank], factors, callbacks=[saving()])
    model = compiled(hvd.DistributedOptimizer(adam()))
    found = fitted(model, [me.rank], factors, callbacks=[saving()], epochs=2)
    assert model.optimizer.gossip.round == 6
    assert len(set(me.gather(found.tobytes()))) == 1

"""Programs as in Keras's guides in which gossip could give wrong numbers without a word."""

from __future__ import annotations

import shutil
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from any_keras import apply, keras
from documented import members_of_gossip
from keras_models import (
    BOTH,
    LAYERS,
    backend,
    compiled,
    data,
    lines,
    on,
    sgd,
    small,
    trained,
    values,
)
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd
from gossip_hvd.errors import ConfigError

TWO_NODES = on(BOTH, [Job(2)])
ONE_NODE = on(BOTH, [Job(2, "auto", 2)])
TENSOR = keras.ops.convert_to_tensor


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_optimizers_in_turn_exchange_their_common_variables_once(me: Rank) -> None:
    """Several tasks with an optimizer each train the same trunk."""
    trunk = keras.Variable(np.zeros(4, "float32"), name="trunk")
    heads = [keras.Variable(1.0, name=f"head{i}") for i in range(3)]
    optimizers = [sgd(timing="awc") for _ in heads]
    for _ in range(10):
        for optimizer, head in zip(optimizers, heads, strict=True):
            pull = TENSOR(trunk.numpy() - (1.0 + me.rank))
            apply(optimizer, [pull, TENSOR(0.0)], [trunk, head])
    # Without exchanges, the nodes would be 1 - 0.9**30 = 0.96 apart.
    assert np.ptp(np.stack(me.gather(trunk.numpy())), axis=0).max() < 0.5
    for optimizer in optimizers:
        optimizer.gossip.drain()
    nodes = np.stack(me.gather(trunk.numpy()))
    np.testing.assert_allclose(nodes.mean(axis=0), 1.5 * (1 - 0.9**30), rtol=1e-5)


@on_ranks(TWO_NODES)
def test_slow_momentum_uses_the_rate_of_the_step(me: Rank) -> None:
    """A schedule object has the next step's rate as soon as the step is counted."""
    falling = keras.optimizers.schedules.PiecewiseConstantDecay([1], [1.0, 0.1])
    runs = []
    for rate in (1.0, falling):
        variable = keras.Variable(0.0)
        optimizer = hvd.DistributedOptimizer(
            keras.optimizers.SGD(rate), method="slowmo", period=2, beta=0.5
        )
        runs.append([])
        for step in range(6):
            if rate == 1.0 and step == 2:
                optimizer.learning_rate = 0.1
            apply(optimizer, [TENSOR(1.0)], [variable])
            runs[-1].append(float(variable.numpy()))
    np.testing.assert_allclose(runs[1], runs[0], rtol=1e-6)


@on_ranks(TWO_NODES)
def test_methods_continue_from_variables_that_were_broadcast(me: Rank) -> None:
    for method in ("slowmo", "noloco"):
        variable = keras.Variable(0.0)
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), method=method, period=2)
        for step in range(7):
            if step == 3:
                variable.assign(100.0 + me.rank)
                hvd.broadcast_variables([variable], root_rank=1)
            apply(optimizer, [TENSOR(0.0)], [variable])
        assert float(variable.numpy()) == pytest.approx(101.0), method


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_weights_set_during_training_stay(me: Rank) -> None:
    model = trained(me, sgd(timing="awc"), small())
    weights = [np.full_like(w, 7.0) for w in model.get_weights()]
    model.set_weights(weights)
    model.optimizer.gossip.drain()
    np.testing.assert_array_equal(values(model), np.full_like(values(model), 7.0))


@pytest.mark.extended
@on_ranks(on(BOTH[:1], [Job(2)]))
def test_warm_up_ends_at_the_full_rate_if_batches_run_together(me: Rank) -> None:
    model = compiled(sgd(), small(), steps_per_execution=3)
    x, y = data(me.rank)  # 4 batches, so the second execution has one
    warmup = hvd.callbacks.LearningRateWarmupCallback(0.1, warmup_epochs=1)
    model.fit(x, y, batch_size=8, epochs=2, verbose=0, callbacks=[warmup])
    assert float(model.optimizer.learning_rate) == pytest.approx(0.1)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@pytest.mark.keras3
@on_ranks(TWO_NODES)
def test_callbacks_that_undo_each_others_weights_are_refused(me: Rank) -> None:
    model = compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1, use_ema=True)), small())
    swap, merge = keras.callbacks.SwapEMAWeights(), hvd.callbacks.GossipCallback(merge=1)
    restoring = hvd.callbacks.GossipCallback(merge=1, restore=True)
    for callbacks in ([merge, swap], [swap, restoring], [restoring, swap]):
        with pytest.raises(ConfigError, match="Put SwapEMAWeights first"):
            model.fit(*data(me.rank), verbose=0, callbacks=callbacks)
    x, y = data(me.rank)
    model.fit(x, y, verbose=0, validation_data=(x, y), callbacks=[swap, merge])


@pytest.mark.extended(except_rows="2x2-auto-keras-torch")
@on_ranks(ONE_NODE)
def test_broadcasts_leave_random_generators_and_renew_constants(me: Rank) -> None:
    keras.utils.set_random_seed(me.rank)
    normalization, dropout = LAYERS.Normalization(), LAYERS.Dropout(0.5)
    model = keras.Sequential([keras.Input((8,)), normalization, dropout, LAYERS.Dense(1)])
    random = np.random.default_rng(me.rank)

    def adapt() -> None:
        rows = random.normal(10.0 * me.rank, 1.0 + me.rank, (50, 8))
        normalization.adapt(rows.astype("float32"))

    adapt()
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.0)), "mse")
    broadcast = hvd.callbacks.BroadcastGlobalVariablesCallback(0)
    model.fit(np.ones((2, 8)), np.ones((2, 1)), verbose=0, callbacks=[broadcast])
    ones = np.ones((1, 8), "float32")
    outputs = me.gather(keras.ops.convert_to_numpy(normalization(ones)).tobytes())
    assert outputs[0] == outputs[1]
    adapt()
    hvd.elastic.KerasState(model).sync()
    outputs = me.gather(keras.ops.convert_to_numpy(normalization(ones)).tobytes())
    assert outputs[0] == outputs[1]
    masks = [keras.ops.convert_to_numpy(dropout(ones, training=True)) for _ in range(4)]
    masks = me.gather(np.concatenate(masks).tobytes())
    assert masks[0] != masks[1]


@pytest.mark.extended(except_rows="2x2-auto-keras-torch")
@on_ranks(ONE_NODE)
def test_an_optimizer_wrapped_after_a_fit_trains_with_the_other_ranks(me: Rank) -> None:
    model = compiled(keras.optimizers.SGD(0.1), small())
    x, y = data(me.rank)
    model.fit(x, y, batch_size=8, verbose=0)
    hvd.DistributedOptimizer(model.optimizer)
    hvd.broadcast_variables(model.variables, root_rank=0)
    model.fit(x, y, batch_size=8, verbose=0)
    every = me.gather(values(model).tobytes())
    assert every[0] == every[1]


@pytest.mark.extended
@on_ranks(on(BOTH[:1], [Job(2, "auto", 2)]))
def test_a_later_graph_leaves_variables_without_gradient_as_they_are(me: Rank) -> None:
    import tensorflow as tf

    one, other = tf.Variable(1.0), tf.Variable(1.0)
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1, momentum=0.9))
    optimizer.build([one, other])

    @tf.function
    def step(both: bool) -> None:
        with tf.GradientTape() as tape:
            loss = one + other if both else one + 0.0
        apply(optimizer, tape.gradient(loss, [one, other]), [one, other])

    step(True)
    before = float(other)
    for _ in range(3):
        step(False)
    assert float(other) == before
    assert float(one) < 0.5


@on_ranks(on(BOTH[:1], [Job(2)]))
def test_tapes_for_the_same_variables_have_the_same_arguments(me: Rank) -> None:
    import tensorflow as tf

    from gossip_hvd.tensorflow import DistributedGradientTape

    variable = tf.Variable(1.0)
    for method in ("crossover", "crossover", "allreduce"):
        with tf.GradientTape() as tape:
            loss = 2 * variable
        tape = DistributedGradientTape(tape, method=method)
        if method == "allreduce":
            with pytest.raises(ConfigError, match="another method"):
                tape.gradient(loss, variable)
        else:
            tape.gradient(loss, variable)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_checkpoints_name_what_they_cannot_continue(me: Rank) -> None:
    folder = Path(f"/tmp/gossip_hvd_keras_tests/pitfalls-{me.job}")
    if me.rank == 0:
        shutil.rmtree(folder, ignore_errors=True)
    me.settle()
    saving = hvd.callbacks.GossipCheckpoint(folder)
    trained(me, sgd(), small(), callbacks=[saving])
    with pytest.raises(ConfigError, match="Give each training a directory of its own"):
        trained(me, sgd(), small(), callbacks=[saving])  # the next part of a cross-validation


@on_ranks(TWO_NODES)
def test_an_older_checkpoint_without_the_optimizers_in_a_list_still_opens(me: Rank) -> None:
    folder = me.new_path()
    saved, model = compiled(sgd(), small()), compiled(sgd(), small())
    saved.fit(*data(me.rank), verbose=0, callbacks=[hvd.callbacks.GossipCheckpoint(folder)])
    model.more = [keras.optimizers.SGD()]
    saving = hvd.callbacks.GossipCheckpoint(folder)
    saving.set_model(model)
    saving.restore()
    assert model.optimizer.iterations.numpy() == saved.optimizer.iterations.numpy() > 0


class Two(keras.Model):
    """Trains each of two layers with an optimizer of its own, as a GAN does."""

    def __init__(self) -> None:
        super().__init__()
        self.parts = [keras.layers.Dense(2, kernel_initializer="ones") for _ in range(2)]
        for part in self.parts:
            part.build((None, 2))
        adams = [keras.optimizers.Adam(0.1) for _ in self.parts]
        self.first, *self.more = (hvd.DistributedOptimizer(a, method="gossip") for a in adams)
        self.built = True
        self.compile(run_eagerly=True)

    def call(self, x):
        return x

    def train_step(self, batch):
        for part, optimizer in zip(self.parts, (self.first, *self.more), strict=True):
            pulls = [TENSOR(w.numpy() - float(batch[0][0, 0])) for w in part.weights]
            apply(optimizer, pulls, part.weights)
        return {"loss": TENSOR(0.0)}


@on_ranks(TWO_NODES)
def test_a_checkpoint_resumes_all_optimizers_of_a_model(me: Rank) -> None:
    def fit(folder: Path, epochs: int) -> Two:
        model, x = Two(), np.full((2, 2), 3.0 * me.rank, "float32")
        saving = hvd.callbacks.GossipCheckpoint(folder)
        model.fit(x, x, batch_size=1, epochs=epochs, verbose=0, callbacks=[saving])
        return model

    whole, folder = fit(me.new_path(), 2), me.new_path()
    fit(folder, 1)
    resumed = fit(folder, 2)
    assert resumed.history.epoch == [1]
    assert resumed.first.gossip.round == resumed.more[0].gossip.round == 4
    np.testing.assert_array_equal(values(resumed), values(whole))
    saving = hvd.callbacks.GossipCheckpoint(folder)
    saving.set_model(merged := Two())
    with patch.object(saving, "_all_have_the_newest", lambda: False):  # as on other nodes
        saving.restore()
    assert merged.more[0].gossip.round == merged.more[0].iterations.numpy() == 4
    np.testing.assert_allclose(values(merged), np.mean(me.gather(values(whole)), 0), rtol=1e-6)


@pytest.mark.extended
@pytest.mark.keras3
@on_ranks(on(BOTH, [Job(1)]))
def test_a_loaded_optimizer_that_accumulates_is_named(me: Rank) -> None:
    path = f"/tmp/gossip_hvd_keras_tests/accumulates-{backend()}.keras"
    Path(path).parent.mkdir(exist_ok=True)
    accumulating = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), backward_passes_per_step=2)
    trained(me, accumulating, small()).save(path)
    with lines() as found:
        assert hvd.load_model(path).optimizer._wrapping.passes == 2
        keras.saving.load_model(path).save(path)  # It holds no arguments now, as a file of 0.9.0.
        hvd.load_model(path, backward_passes_per_step=2)
        assert not found
        hvd.load_model(path)
    assert "give load_model backward_passes_per_step=2" in "".join(found)


@on_ranks(TWO_NODES)
def test_the_front_shows_what_the_manual_lists(me: Rank) -> None:
    weight, optimizer = keras.Variable([1.0 + me.rank]), sgd(timing="awc")
    apply(optimizer, [TENSOR([0.0])], [weight])
    gossip = hvd.gossip_of([weight])
    assert gossip is optimizer.gossip
    assert {name for name in dir(gossip) if name[0] != "_"} == members_of_gossip("PyTorch")
    assert not gossip.merged
    gossip.average_parameters()
    assert gossip.merged
    assert weight.numpy().tolist() == [1.5]

"""No rank trains alone, or another model than the others, without a word."""

from __future__ import annotations

import copy
import functools
import gzip
import os
import pickle
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
from any_keras import Optimizer, apply, constrained, keras
from keras_models import (
    BOTH,
    LAYERS,
    backend,
    compiled,
    data,
    differ,
    lines,
    network,
    on,
    sgd,
    small,
    values,
)
from rank import Rank
from ranks import Job, on_ranks
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.adapter.variables.front import training_of
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.tensorflow.keras import weight_copies
from gossip_hvd.tensorflow.keras.names import blocks_of

pytestmark = pytest.mark.slow

TWO_NODES = on(BOTH, [Job(2)])
ONE_NODE = on(BOTH, [Job(2, "auto", 2)])
TENSOR = keras.ops.convert_to_tensor
SGD = keras.optimizers.SGD


class Wrapper(Optimizer):
    """Hands each gradient to the ``update_step`` of another optimizer."""

    def __init__(self, inner):
        super().__init__(learning_rate=0.1)
        self.inner = inner

    def build(self, variables):
        super().build(variables)
        self.inner.build(variables)

    def update_step(self, gradient, variable, learning_rate):
        self.inner.update_step(gradient, variable, learning_rate)


class ByApply(Wrapper):
    def apply(self, grads, trainable_variables=None):
        apply(self.inner, grads, trainable_variables)


class ByPairs(Wrapper):
    def apply_gradients(self, grads_and_vars):
        self.inner.apply_gradients(grads_and_vars)


class OnCopies(Wrapper):
    def build(self, variables):
        keras.optimizers.Optimizer.build(self, variables)
        self.inner.build([self.add_variable_from_reference(v) for v in variables])


@keras.saving.register_keras_serializable("tests")
class Lookahead(Optimizer):
    """After every step, goes half of the way from its slow weights to the fast ones."""

    def build(self, variables):
        super().build(variables)
        self.slow = [self.add_variable_from_reference(v) for v in variables]
        for slow, variable in zip(self.slow, variables, strict=True):
            slow.assign(variable)

    def update_step(self, gradient, variable, learning_rate):
        slow = self.slow[self._get_variable_index(variable)]
        slow.assign((slow + variable - learning_rate * gradient) / 2)
        variable.assign(slow + 0)


class Master(Lookahead):
    def update_step(self, gradient, variable, learning_rate):
        master = self.slow[self._get_variable_index(variable)]
        master.assign_sub(learning_rate * gradient)
        variable.assign(master + 0)


class ScheduleFree(Lookahead):
    def update_step(self, gradient, variable, learning_rate):
        ahead = self.slow[self._get_variable_index(variable)]
        ahead.assign_sub(learning_rate * gradient)
        variable.assign(0.8 * variable + 0.2 * ahead)


class InDictionary(ScheduleFree):
    def build(self, variables):
        super().build(variables)
        self.slow = dict(enumerate(self.slow))


def moved(me: Rank, optimizer, steps: int = 1) -> float:
    """How far a weight falls whose gradient is 1 on rank 0 and 3 on rank 1."""
    weight = keras.Variable(0.0)
    optimizer.build([weight])
    for _ in range(steps):
        optimizer.apply_gradients([(TENSOR(1.0 + 2 * me.rank), weight)])
    return -float(weight.numpy())


def eager(optimizer):
    """A model that needs no tracing."""
    return compiled(optimizer, small(), run_eagerly=True)


@pytest.mark.extended(except_rows="2x1-auto")
@pytest.mark.keras3
@on_ranks([*ONE_NODE, *TWO_NODES])
def test_wrapping_optimizers_get_averaged_gradients(me: Rank) -> None:
    with lines() as said:
        for kind in (Wrapper, ByApply, ByPairs):
            outer = hvd.DistributedOptimizer(kind(SGD(0.1)), method="allreduce")
            assert moved(me, outer) == pytest.approx(0.2), kind
        assert moved(me, ByApply(sgd(method="allreduce"))) == pytest.approx(0.2)
    assert not said
    with pytest.raises(ConfigError, match="distribute the outer one"):
        moved(me, Wrapper(sgd()))
    with pytest.raises(ConfigError, match="inner SGD is distributed already"):
        hvd.DistributedOptimizer(ByApply(sgd()))
    with pytest.raises(ConfigError, match="use apply"):
        sgd().stateless_apply([], [], [])


@pytest.mark.keras3
@on_ranks(TWO_NODES)
def test_accumulation_costs_one_round_or_says_so(me: Rank) -> None:
    options = {"method": "allreduce", "backward_passes_per_step": 3}
    with lines() as said:
        scaled = hvd.DistributedOptimizer(SGD(0.4, loss_scale_factor=4.0), **options)
        assert moved(me, scaled, 7) == pytest.approx(1.2)
        assert (scaled.gossip.round, said) == (2, [])
        wrapped = hvd.DistributedOptimizer(ByApply(SGD(0.1)), **options)
        assert moved(me, wrapped, 7) == pytest.approx(1.2)
    assert sum("costs 3 averages and rounds" in line for line in said) == (me.rank == 0)


@pytest.mark.extended(except_rows="2x2-auto-keras-torch")
@on_ranks(ONE_NODE)
def test_copies_train_as_their_original(me: Rank) -> None:
    optimizer = sgd(op=hvd.Sum)
    assert moved(me, copy.deepcopy(optimizer)) == pytest.approx(0.4)
    assert moved(me, optimizer.from_config(optimizer.get_config())) == pytest.approx(0.4)
    again = hvd.DistributedOptimizer(optimizer.from_config(optimizer.get_config()))
    assert moved(me, again) == pytest.approx(0.2)
    for plain in (Lookahead(0.1), keras.optimizers.LossScaleOptimizer(SGD(0.1))):
        model = eager(hvd.DistributedOptimizer(plain, seed=5))
        if me.rank == 0:  # It needs no other rank.
            copy.deepcopy(copy.deepcopy(model))
        keras.utils.set_random_seed(1)  # A clone draws its weights.
        clone = keras.models.clone_model(model)  # Older versions of Keras do not compile it.
        clones = [clone] if getattr(clone, "optimizer", None) is not None else []
        for made in (*clones, copy.deepcopy(model)):
            before = values(made)
            made.train_on_batch(*data(me.rank))
            assert made.optimizer.gossip.options.seed == 5
            assert differ([before, values(made)])
            assert not differ(me.gather(values(made)))


@pytest.mark.extended(except_rows="2x2-auto-keras-torch")
@on_ranks(ONE_NODE)
def test_an_ordinary_optimizer_is_named_once(me: Rank) -> None:
    model = eager(optimizer := sgd())
    model.train_on_batch(*data(me.rank))
    assert KERAS_2 or type(pickle.loads(pickle.dumps(sgd()))) is type(SGD())  # Keras 2 cannot.
    with tempfile.TemporaryDirectory() as folder:
        model.save(f"{folder}/model.keras")
        loaded = keras.saving.load_model(f"{folder}/model.keras")
    for alone in (loaded, pickle.loads(pickle.dumps(model)), compiled("sgd", model)):
        with lines() as said:
            for _ in range(2):
                alone.train_on_batch(*data(me.rank))
        assert sum("is not distributed" in line for line in said) == (me.rank == 0)
    assert optimizer.gossip.trains(model.weights[0])  # which was no excuse


@on_ranks(TWO_NODES[:1])
def test_a_tape_answers_for_an_ordinary_optimizer(me: Rank) -> None:
    import tensorflow as tf

    from gossip_hvd.tensorflow import DistributedGradientTape

    weight = tf.Variable(1.0)
    with tf.GradientTape() as tape:
        loss = 2 * weight
    gradients = DistributedGradientTape(tape).gradient(loss, [weight])
    with lines() as said:
        apply(SGD(), gradients, [weight])
    assert not said
    with pytest.raises(ConfigError, match="Ftrl computes the weights"):
        apply(keras.optimizers.Ftrl(), gradients, [weight])
    with pytest.raises(ConfigError, match="which a tape cannot mix"):
        apply(ScheduleFree(0.1), gradients, [weight])


@on_ranks(TWO_NODES)
def test_optimizers_that_overwrite_mixed_weights_are_refused(me: Rank) -> None:
    for plain in (Master(0.1), keras.optimizers.Ftrl(), OnCopies(SGD())):
        with pytest.raises(ConfigError, match=f"{type(plain).__name__} computes the weights"):
            moved(me, hvd.DistributedOptimizer(plain, timing="awc"))
    for method in ("allreduce", "crossover"):  # Two nodes end each step with their mean.
        optimizer = hvd.DistributedOptimizer(Master(0.1), method=method)
        assert moved(me, optimizer, 3) == pytest.approx(0.6)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_copies_that_follow_the_weights_let_nodes_agree(me: Rank) -> None:
    plain = [Lookahead(0.1), SGD(use_ema=True, ema_momentum=0.5, ema_overwrite_frequency=3)]
    if hasattr(keras.optimizers, "ScheduleFreeAdamW"):
        plain.append(keras.optimizers.ScheduleFreeAdamW())
    for one in plain:
        weight = keras.Variable(float(me.rank))
        optimizer = hvd.DistributedOptimizer(one, timing="awc")
        for _ in range(30):
            apply(optimizer, [TENSOR(0.0)], [weight])
        assert float(weight.numpy()) == pytest.approx(0.5, abs=0.05), one


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_a_schedule_free_copy_is_mixed_or_refused(me: Rank) -> None:
    optimizer = hvd.DistributedOptimizer(ScheduleFree(0.1), method="gossip")
    moved(me, optimizer, 3)
    assert float(optimizer.slow[0].numpy()) == pytest.approx(-0.6)
    moved(me, follows := hvd.DistributedOptimizer(Lookahead(0.1), method="gossip"))
    assert not training_of(follows.gossip).copies
    with pytest.raises(ConfigError, match="InDictionary pulls the weights"):
        hvd.DistributedOptimizer(InDictionary(0.1), method="gossip")
    with patch.dict(os.environ, GOSSIP_HVD_METHOD=""):  # The default mixes nothing.
        moved(me, hvd.DistributedOptimizer(InDictionary(0.1)))
    if hasattr(keras.optimizers, "ScheduleFreeAdamW"):
        inner = keras.optimizers.ScheduleFreeAdamW(0.1)
        scaled = keras.optimizers.LossScaleOptimizer(inner)
        model = compiled(hvd.DistributedOptimizer(scaled, method="gossip"), small())
        model.fit(*data(me.rank), epochs=2, verbose=0)
        assert not any(differ(me.gather(copy.numpy())) for copy in inner._momentums)
        assert model.optimizer.gossip._training.trains_only(model.weights)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_a_checkpoint_goes_on_with_or_without_mixed_copies(me: Rank) -> None:
    with tempfile.TemporaryDirectory() as own:
        for old in (True, False):
            first, resumed = (hvd.callbacks.GossipCheckpoint(me.gather(own)[0]) for _ in "ab")
            for one in (first, resumed):
                one.set_model(eager(hvd.DistributedOptimizer(ScheduleFree(0.1), timing="awc")))
            with patch.object(weight_copies, "needs_its_weights_kept", return_value=not old):
                first.model.train_on_batch(*data(me.rank))
            first.save(0)
            resumed.restore()
            np.testing.assert_array_equal(values(resumed.model), values(first.model))
            assert resumed.model.optimizer.gossip.trains(resumed.model.optimizer.slow[0])
            for one in (first, resumed) * 2:
                one.model.train_on_batch(*data(me.rank))
            same = np.array_equal(values(resumed.model), values(first.model))
            assert same != old  # The resumed job mixes the copies.
        me.settle()


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_a_state_without_mixed_copies_is_loaded_by_hand(me: Rank) -> None:
    old = eager(hvd.DistributedOptimizer(ScheduleFree(0.1), timing="awc"))
    with patch.object(weight_copies, "needs_its_weights_kept", return_value=False):
        old.train_on_batch(*data(me.rank))
    new = compiled(hvd.DistributedOptimizer(ScheduleFree(0.1), timing="awc"), small())
    new.train_on_batch(*data(me.rank + 1))  # Its graph is traced with the copies.
    gossip, state = new.optimizer.gossip, old.optimizer.gossip.state_dict()
    with pytest.raises(CheckpointError, match="differs in its seed"):
        gossip.load_state_dict({**state, "seed": 99})
    new.set_weights(old.get_weights())
    new.optimizer.set_weights([v.numpy() for v in old.optimizer.variables])
    gossip.load_state_dict(state)
    for model in (old, new):
        model.optimizer.gossip.drain()
    np.testing.assert_allclose(values(new), values(old), atol=1e-6)
    assert not differ(me.gather(new.optimizer.slow[0].numpy()))


@on_ranks(TWO_NODES)
def test_constraints_hold_after_mixing(me: Rank) -> None:
    for options in ({}, {"timing": "awc"}, {"method": "none"}):
        row = constrained(np.eye(2, dtype="float32")[me.rank], keras.constraints.UnitNorm())
        optimizer = sgd(**options)
        for _ in range(2):
            apply(optimizer, [keras.ops.zeros(2)], [row])
            assert np.linalg.norm(row.numpy()) == pytest.approx(1)
        hvd.average_variables([row])
        np.testing.assert_allclose(row.numpy(), 0.5**0.5, rtol=1e-6)


@on_ranks(TWO_NODES)
def test_constraints_hold_after_the_exchange_in_flight(me: Rank) -> None:
    for call in ("drain", "consensus_distance"):
        row = constrained(np.eye(2, dtype="float32")[me.rank], keras.constraints.UnitNorm())
        optimizer = sgd(timing="awc")
        apply(optimizer, [keras.ops.zeros(2)], [row])
        getattr(optimizer.gossip, call)()
        np.testing.assert_allclose(row.numpy(), 0.5**0.5, rtol=1e-6)


@on_ranks(TWO_NODES)
def test_a_gossip_resumes_by_hand_before_its_first_step(me: Rank) -> None:
    rows = [keras.Variable([float(me.rank)]) for _ in "abc"]
    first, loaded, counted = (sgd(timing="awc") for _ in rows)
    apply(first, [keras.ops.zeros(1)], rows[:1])
    state = first.gossip.state_dict()
    with pytest.raises(AttributeError, match=r"no variables yet.*optimizer\.build"):
        loaded.gossip.load_state_dict(state)
    loaded.build(rows[1:2])
    for _ in range(2):  # The second time after a merge in the same round.
        rows[1].assign([float(me.rank)])
        loaded.gossip.load_state_dict(state)
        assert not loaded.gossip.merged
        loaded.gossip.drain()
        assert rows[1].numpy() == 0.5
        loaded.gossip.average_parameters()
    counted.build(rows[2:])
    counted.gossip.begin_at(first.iterations.numpy())
    assert counted.gossip.round == 1
    first.gossip.drain()


class WithAssets(LAYERS.Identity):
    def save_assets(self, folder):
        Path(folder, "table").write_bytes(gzip.compress(b"equal", mtime=hvd.rank()))


@pytest.mark.extended(except_rows="2x2-auto-keras-torch")
@on_ranks(ONE_NODE)
def test_tables_that_differ_between_ranks_are_refused(me: Rank) -> None:
    def fit(layer) -> None:
        model = keras.Sequential([keras.Input((1,)), layer, LAYERS.Dense(1)])
        model.compile(sgd(), "mse", run_eagerly=True)
        model.fit(np.ones((2, 1)), np.ones((2, 1)), verbose=0)

    layers = {
        "bin boundaries": LAYERS.Discretization([float(me.rank)]),
        "given mean": LAYERS.Normalization(mean=float(me.rank), variance=1.0),
    }
    if backend() == "tensorflow":
        layers["vocabulary"] = LAYERS.IntegerLookup(vocabulary=[5, 6 + me.rank])
        layers["idf weights"] = LAYERS.IntegerLookup(
            vocabulary=[5], idf_weights=[1.0 + me.rank], output_mode="tf_idf"
        )
    for name, layer in layers.items():
        with pytest.raises(ConfigError, match=f"the {name} of layer 1 .{type(layer).__name__}"):
            fit(layer)
    fit(LAYERS.Normalization(mean=2.0, variance=1.0))
    with lines() as said:
        for layer in [WithAssets()] * 2:
            fit(layer)
    assert sum("assets of layer 1 (WithAssets) differ" in line for line in said) == (me.rank == 0)
    own = LAYERS.Identity()
    own.get_vocabulary = lambda: {"a": me.rank, "b": 1 - me.rank}
    with pytest.raises(ConfigError, match="the vocabulary of layer 1"):
        fit(own)
    own.get_vocabulary = lambda: {"a": 0, "b": 1} if me.rank else {"b": 1, "a": 0}
    fit(own)
    with pytest.raises(ValueError, match="synchronized=True"):
        LAYERS.BatchNormalization(synchronized=True)(np.ones((2, 1)), training=True)


@on_ranks(ONE_NODE)
def test_a_broadcast_of_variables_reaches_the_constants_of_a_layer(me: Rank) -> None:
    layer = LAYERS.Normalization()
    layer.adapt(np.array([[-1.0], [1.0]], "float32") + 5 * me.rank)
    hvd.broadcast_variables(layer.variables, root_rank=1)
    assert float(layer(np.array([[7.0]]))[0, 0]) == pytest.approx(2)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_a_broadcast_is_repeated_unless_training_goes_on(me: Rank) -> None:
    apart, warned = [], []
    look = keras.callbacks.LambdaCallback(
        on_train_begin=lambda logs: apart.append(differ(me.gather(values(look.model))))
    )
    callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0), look]
    first, second = eager(sgd(method="none")), eager(sgd(method="none"))
    for model, changed in ((first, True), (first, False), *[(first, True)] * 2, (second, True)):
        if changed and me.rank == 0:
            model.set_weights([w + 1 for w in model.get_weights()])
        with lines() as said:
            model.fit(*data(me.rank), verbose=0, callbacks=callbacks)
        warned.append(any("discards the other nodes' replicas" in line for line in said))
    assert apart == [False, True, False, False, False]
    assert warned == [False, False, me.rank == 0, False, False]


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_a_new_broadcast_says_that_it_discards_replicas(me: Rank) -> None:
    def warns() -> bool:
        callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0)]
        with lines() as said:
            model.fit(*data(me.rank), verbose=0, callbacks=callbacks)
        return me.gather(any("discards the other nodes' replicas" in line for line in said))[0]

    model = eager(sgd(method="none"))
    model.train_on_batch(*data(me.rank))
    assert warns()
    compiled(sgd(method="none"), model, run_eagerly=True)
    assert warns()
    hvd.average_variables(model.weights)
    assert not warns()


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_a_train_function_of_the_user_is_kept(me: Rank) -> None:
    model, calls = eager(sgd()), []
    model.make_train_function()
    original = model.train_function

    @functools.wraps(original)
    def own(batches):
        calls.append(1)
        return original(batches)

    model.train_function = own
    for again in (False, True):
        with lines() as said:
            model.fit(*data(me.rank, 2), verbose=0)
        assert len(calls) == 1 + again
        assert any("train_function is kept" in line for line in said) == (again and me.rank == 0)
        model.optimizer = sgd()
    model.jit_compile, model.train_function = True, own
    hvd.callbacks.GossipCallback().set_model(model)
    assert model.train_function is own


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(TWO_NODES)
def test_a_model_of_an_ended_job_takes_part_only_if_it_trains_again(me: Rank) -> None:
    model = compiled(sgd(timing="awc"), small())
    model.train_on_batch(*data(me.rank))
    hvd.shutdown()
    with pytest.raises(ConfigError, match="not been initialised"):
        model.train_on_batch(*data(me.rank))
    hvd.init(node_size=2)
    model.set_weights(model.get_weights())
    mean = np.mean(me.gather(values(model)), axis=0)
    hvd.average_variables(model.variables)
    np.testing.assert_allclose(values(model), mean, atol=1e-6)
    model.train_on_batch(*data(me.rank))
    assert not differ(me.gather(values(model)))


@pytest.mark.extended
@on_ranks(TWO_NODES[:1])
def test_commits_count_batches_across_executions_and_epochs(me: Rank) -> None:
    model, commits = compiled(sgd(), small(), steps_per_execution=4), []
    state = SimpleNamespace(commit=lambda: commits.append(int(model.optimizer.iterations.numpy())))
    callbacks = [hvd.elastic.CommitStateCallback(state, batches_per_commit=6)]
    model.fit(*data(me.rank, 10), batch_size=1, epochs=2, verbose=0, callbacks=callbacks)
    assert commits == [8, 10, 14, 18, 20]  # for batches 6, 12 and 18, and after each epoch


@on_ranks(TWO_NODES, bare=True)
def test_another_keras_json_is_named(me: Rank) -> None:
    keras.config.set_image_data_format(("channels_last", "channels_first")[me.rank])
    try:
        with pytest.raises(ConfigError, match=r"image_data_format \(keras.json\)"):
            hvd.init(node_size=1)
    finally:
        keras.config.set_image_data_format("channels_last")


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@pytest.mark.keras3
@on_ranks(TWO_NODES)
def test_a_checkpoint_goes_on_in_todays_segments_with_the_inner_optimizer(me: Rank) -> None:
    def saving(folder: str, **options):
        with keras.name_scope("task"), keras.name_scope("net"):
            model = network()
        optimizer = hvd.DistributedOptimizer(ByApply(SGD(0.1, momentum=0.9)), **options)
        callback = hvd.callbacks.GossipCheckpoint(folder)
        callback.set_model(compiled(optimizer, model, run_eagerly=True))
        return callback

    with tempfile.TemporaryDirectory() as own:
        folder = me.gather(own)[0]
        for segments in (lambda name: "net", "blocks"):  # earlier, and today
            first, resumed = saving(folder, segments=segments), saving(folder)
            first.model.train_on_batch(*data(me.rank))
            first.save(0)
            resumed.restore()
            assert len(resumed.model.optimizer.gossip.layout.segments) == 2
            for one in (first, resumed):
                one.model.train_on_batch(*data(me.rank))
            np.testing.assert_array_equal(values(resumed.model), values(first.model))
        me.settle()


@pytest.mark.parametrize("prefix", ["", "net/", "task/net/", "stage_1/task/net/"])
def test_a_common_prefix_does_not_count(prefix: str) -> None:
    names = ["stem/kernel", "stem/bias", "block_1/dense/kernel", "head/kernel"]
    blocks = blocks_of([prefix + name for name in names])
    assert list(blocks.values()) == ["stem", "stem", "block_1", "head"]

"""Training under Keras on real ranks: which weights every rank must have afterwards."""

from __future__ import annotations

import subprocess
import sys
import time

import numpy as np
import pytest
from any_keras import apply, keras
from installed import needs
from keras_models import (
    BOTH,
    CLASSES,
    FEATURES,
    LAYERS,
    assert_nodes_agree,
    backend,
    compiled,
    data,
    differ,
    network,
    on,
    sgd,
    small,
    traced_on,
    trained,
    values,
)
from launch import SLOWER
from rank import Rank
from ranks import ALONE, EQUAL_NODES, FEW_RANKS, UNEVEN, Job, on_ranks
from warned import warned
from which_keras import KERAS, KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import METHODS
from gossip_hvd.tensorflow.keras.versions import ops

EVERYWHERE = on(BOTH, [*ALONE, Job(2), Job(2, "auto", 2), *UNEVEN[:2], Job(3)])
PAIRS = on(BOTH, FEW_RANKS)
ONE_SCOPE = on(BOTH, FEW_RANKS[:1])
EQUAL = on(BOTH, EQUAL_NODES)
TWO_BY_TWO = on(BOTH, EQUAL_NODES[:1])
IN_A_NODE = traced_on(Job(2, "auto", 2), FEW_RANKS[:1])

NOT_WITH_EVERY_OPTIMIZER = {"decentlam", "quasi_global", "schedule"}
"""Methods that need other methods, or SGD's momentum, which Keras stores in another form."""

IN_A_GRAPH = {"allreduce", "crossover", "averaged_momentum", "sgp", "slowmo"}
"""One method of each kind: exchange of gradients, weights, momentum, masses; an outer step."""

OPTIMIZERS = [
    name
    for name in dir(keras.optimizers)
    if isinstance(kind := getattr(keras.optimizers, name), type)
    and issubclass(kind, keras.optimizers.Optimizer)
    and name not in ("Optimizer", "LossScaleOptimizer", "MultiOptimizer")
]


@pytest.mark.extended(except_rows="3x2-node-keras-torch")
@pytest.mark.release(except_rows="3x2-node")
@on_ranks(EVERYWHERE)
def test_ranks_of_a_node_hold_the_same_bits_after_fit(me: Rank) -> None:
    optimizer = hvd.DistributedOptimizer(keras.optimizers.Adam(0.05), method="crossover")
    model = trained(me, optimizer, epochs=2, callbacks=[hvd.callbacks.GossipCallback(merge=None)])
    nodes = assert_nodes_agree(me, model)
    gossip = model.optimizer.gossip
    if len(nodes) > 1:
        assert gossip.round == 8
        assert gossip.bytes_sent > 0
    if len(nodes) > 2:
        assert differ(nodes)
        assert gossip.consensus_distance() > 0
    gossip.average_parameters()
    assert len({v.tobytes() for v in me.gather(values(model))}) == 1


@pytest.mark.extended(except_rows="2x2-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2, "auto", 2)]))
def test_without_reduction_the_same_check_fails(me: Rank) -> None:
    """Horovod does this under Keras 3, without an error: each rank trains separately."""
    model = trained(me, keras.optimizers.Adam(0.05))
    assert differ(me.gather(values(model)))
    with pytest.raises(AssertionError):
        assert_nodes_agree(me, model)


def by_hand(me: Rank, *, everywhere: bool, steps: int) -> list[np.ndarray]:
    """The same training in NumPy: SGD with each node's mean gradient, then the mean of nodes."""
    start = [np.asarray(w, np.float64) for w in network().get_weights()]
    nodes = [[w.copy() for w in start] for _ in me.nodes]
    parts = [data(rank) for rank in range(me.size)]
    for step in range(steps):
        means = []
        for weights, ranks in zip(nodes, me.nodes, strict=True):
            every = [gradient(weights, *batch(parts[rank], step)) for rank in ranks]
            means.append([sum(g) / len(ranks) for g in zip(*every, strict=True)])
        if everywhere:
            means = [[sum(g) / len(means) for g in zip(*means, strict=True)]] * len(means)
        nodes = [
            [w - 0.1 * g for w, g in zip(weights, mean, strict=True)]
            for weights, mean in zip(nodes, means, strict=True)
        ]
        if not everywhere:
            mixed = [sum(w) / len(nodes) for w in zip(*nodes, strict=True)]
            nodes = [[w.copy() for w in mixed] for _ in nodes]
    return [np.concatenate([w.ravel() for w in weights]) for weights in nodes]


def batch(part, step: int):
    x, y = part
    rows = slice(8 * step % len(x), 8 * step % len(x) + 8)
    return x[rows].astype(np.float64), y[rows]


def gradient(weights, x, y):
    """The gradient of the mean cross-entropy of ``tanh(x W₁ + b₁) W₂ + b₂``."""
    w1, b1, w2, b2 = weights
    h = np.tanh(x @ w1 + b1)
    z = h @ w2 + b2
    p = np.exp(z - z.max(1, keepdims=True))
    p /= p.sum(1, keepdims=True)
    p[np.arange(len(y)), y] -= 1
    p /= len(y)
    d = (p @ w2.T) * (1 - h * h)
    return [x.T @ d, d.sum(0), h.T @ p, p.sum(0)]


def check_by_hand(me: Rank, method: str) -> None:
    model = trained(me, sgd(method=method), epochs=2)
    expected = by_hand(me, everywhere=method == "allreduce", steps=8)
    np.testing.assert_allclose(values(model), expected[me.node], atol=2e-6)


@pytest.mark.release(except_rows="4x2-auto-keras-torch")
@on_ranks(EQUAL)
def test_crossover_of_two_nodes_equals_numpy(me: Rank) -> None:
    check_by_hand(me, "crossover")


@pytest.mark.extended
@on_ranks(traced_on(EQUAL_NODES[1], EQUAL_NODES))
def test_gossip_of_two_nodes_equals_numpy(me: Rank) -> None:
    check_by_hand(me, "gossip")


@pytest.mark.extended(except_rows="4x2-auto-keras-torch")
@pytest.mark.release(except_rows="4x2-auto")
@on_ranks(EQUAL)
def test_allreduce_equals_numpy(me: Rank) -> None:
    check_by_hand(me, "allreduce")


def check_optimizers(me: Rank, names: list[str]) -> None:
    for name in names:
        plain = getattr(keras.optimizers, name)()
        kind = type(plain)
        optimizer = hvd.DistributedOptimizer(plain)
        assert optimizer is plain
        assert isinstance(optimizer, getattr(keras.optimizers, name))
        assert type(optimizer).__name__ == kind.__name__
        again = type(optimizer).from_config(optimizer.get_config())
        assert type(again) is type(optimizer)
        nodes = assert_nodes_agree(me, trained(me, optimizer, small()))
        assert not differ(nodes), name


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(ONE_SCOPE)
def test_stock_optimizers_first_part(me: Rank) -> None:
    assert len(OPTIMIZERS) >= 11
    check_optimizers(me, OPTIMIZERS[::3])


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(ONE_SCOPE)
def test_stock_optimizers_second_part(me: Rank) -> None:
    check_optimizers(me, OPTIMIZERS[1::3])


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(ONE_SCOPE)
def test_stock_optimizers_third_part(me: Rank) -> None:
    check_optimizers(me, OPTIMIZERS[2::3])


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@pytest.mark.keras3
@on_ranks(ONE_SCOPE)
def test_an_optimizer_of_several(me: Rank) -> None:
    kinds = [keras.optimizers.SGD(0.1), keras.optimizers.Adam(0.01)]
    several = keras.optimizers.MultiOptimizer(lambda v: kinds[v.path.endswith("kernel")])
    model = trained(me, hvd.DistributedOptimizer(several), small())
    assert not differ(assert_nodes_agree(me, model))
    assert model.optimizer.gossip.round == 4


@pytest.mark.extended(except_rows="3x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(3)]))
def test_three_nodes_mix_without_losing_their_mean(me: Rank) -> None:
    """The mean of all weights is the same as without an exchange, up to rounding."""
    alone = np.mean(me.gather(values(trained(me, keras.optimizers.SGD(0.0)))), axis=0)
    model = trained(me, hvd.DistributedOptimizer(keras.optimizers.SGD(0.0)))
    np.testing.assert_allclose(np.mean(me.gather(values(model)), axis=0), alone, atol=1e-7)


@pytest.mark.release
@on_ranks(TWO_BY_TWO)
def test_settings_of_the_optimizer_have_an_effect(me: Rank) -> None:
    kinds = {
        "clipnorm": {"clipnorm": 0.01},
        "global_clipnorm": {"global_clipnorm": 0.01},
        "clipvalue": {"clipvalue": 0.001},
        "ema": {"use_ema": True, "ema_overwrite_frequency": 2},
        "decay": {"weight_decay": 0.1},
    }
    for name, arguments in kinds.items():
        plain = keras.optimizers.SGD(0.1, momentum=0.9, **arguments)
        model = trained(me, hvd.DistributedOptimizer(plain), small())
        assert_nodes_agree(me, model)
        assert model.optimizer.gossip.round == 4, name
        again = type(plain).from_config(plain.get_config())
        none = hvd.DistributedOptimizer(again, method="none")
        alone = trained(me, none, small(), run_eagerly=True)
        assert_nodes_agree(me, alone)
        if me.rank != me.nodes[me.node][0]:
            continue  # One rank of a node computes what is expected.
        alike = keras.optimizers.SGD.from_config(plain.get_config())
        np.testing.assert_allclose(
            values(alone), values(by_the_whole_node(me, alike)), atol=1e-6, err_msg=name
        )


def by_the_whole_node(me: Rank, optimizer):
    """A model that this process trains with plain Keras on the batches of all ranks of its node."""
    (ranks,) = (ranks for ranks in me.nodes if me.rank in ranks)
    columns = zip(*(data(rank) for rank in ranks), strict=True)
    x, y = (
        np.concatenate([np.reshape(part, (4, 8, *np.shape(part)[1:])) for part in parts], axis=1)
        for parts in columns
    )
    model = compiled(optimizer, small(), run_eagerly=True)
    for batch in zip(x, y, strict=True):
        model.train_on_batch(*batch)
    optimizer.finalize_variable_values(model.trainable_weights)  # as `fit` does at its end
    return model


@pytest.mark.extended
@pytest.mark.release(except_rows="4x2-auto-keras-torch")
@on_ranks(traced_on(Job(2, "auto", 2), EQUAL_NODES[:1]))
def test_horovods_arguments_of_the_average_have_an_effect(me: Rank) -> None:
    def run(rate: float = 0.1, **arguments) -> np.ndarray:
        plain = keras.optimizers.SGD(rate)
        return values(trained(me, hvd.DistributedOptimizer(plain, method="none", **arguments)))

    means = run()
    for arguments in ({"num_groups": 2}, {"groups": 2}, {"gradient_predivide_factor": 2.0}):
        np.testing.assert_allclose(run(**arguments), means, atol=1e-6)
    np.testing.assert_allclose(run(0.05, op=hvd.Sum), means, atol=1e-6)
    rounded = run(compression=hvd.Compression.fp16)
    np.testing.assert_allclose(rounded, means, atol=1e-3)
    assert not np.array_equal(rounded, means)
    renamed = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), name="another")
    assert renamed.name == "another"


@pytest.mark.extended(except_rows="3x2-node")
@on_ranks(on(BOTH, [Job(2), *UNEVEN[:2]]))
def test_a_sum_counts_every_rank_once(me: Rank) -> None:
    for method in ("allreduce", "rounded_allreduce", "none"):
        weight = keras.Variable([0.0])
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0), op=hvd.Sum, method=method)
        with warned(me):
            apply(optimizer, [-keras.ops.ones(1)], [weight])
        assert weight.numpy() == pytest.approx(hvd.node_size() if method == "none" else me.size)


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(ONE_SCOPE)
def test_the_accurate_recipe_stays_near_all_reduce(me: Rank) -> None:
    def run(**options) -> tuple[np.ndarray, np.ndarray]:
        keras.utils.set_random_seed(7)
        hidden = [LAYERS.Dense(48, activation="tanh") for _ in range(2)]
        model = keras.Sequential([LAYERS.Input((FEATURES,)), *hidden, LAYERS.Dense(CLASSES)])
        before = values(model)
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.05), **options)
        trained(me, optimizer, model, epochs=2)
        return before, values(model)

    before, exact = run(method="allreduce")
    _, found = run(recipe="accurate", bits=8)
    assert np.linalg.norm(found - exact) < 0.03 * np.linalg.norm(exact - before)
    for theirs in me.gather(found):
        np.testing.assert_array_equal(theirs, found)


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@on_ranks(ONE_SCOPE)
def test_gradients_are_averaged_before_they_are_clipped(me: Rank) -> None:
    clip = 0.05
    model = network()
    before = values(model)
    optimizer = hvd.DistributedOptimizer(
        keras.optimizers.SGD(1.0, global_clipnorm=clip), method="allreduce"
    )
    x, y = data(me.rank)
    compiled(optimizer, model).train_on_batch(x, y)
    assert np.linalg.norm(values(model) - before) == pytest.approx(clip, rel=1e-4)


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@pytest.mark.keras3
@on_ranks(ONE_SCOPE)
def test_accumulated_gradients_are_reduced_once(me: Rank) -> None:
    """Keras averages two batches of 8 samples, and does one step for both."""
    model = trained(
        me, hvd.DistributedOptimizer(keras.optimizers.SGD(0.1, gradient_accumulation_steps=2))
    )
    assert_nodes_agree(me, model)
    assert model.optimizer.gossip.round == 2
    other = trained(
        me,
        hvd.DistributedOptimizer(
            keras.optimizers.SGD(0.1), backward_passes_per_step=2, average_aggregated_gradients=True
        ),
    )
    np.testing.assert_array_equal(values(other), values(model))
    added = trained(
        me, hvd.DistributedOptimizer(keras.optimizers.SGD(0.05), backward_passes_per_step=2)
    )
    np.testing.assert_allclose(values(added), values(model), atol=1e-6)


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@on_ranks(IN_A_NODE)
def test_passes_are_added_inside_loss_scaling_too(me: Rank) -> None:
    """The scale of the loss is a power of two, so it causes no rounding."""

    def run(wrapped) -> np.ndarray:
        options = {"backward_passes_per_step": 2, "method": "none"}
        return values(trained(me, hvd.DistributedOptimizer(wrapped, **options)))

    plain = run(keras.optimizers.SGD(0.05))
    scaled = run(keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.05)))
    np.testing.assert_allclose(scaled, plain, atol=1e-6)
    if not hasattr(keras.optimizers, "MultiOptimizer"):
        return
    several = keras.optimizers.MultiOptimizer(lambda v: keras.optimizers.SGD(0.1))
    with pytest.raises(ConfigError, match="MultiOptimizer does not accumulate"):
        hvd.DistributedOptimizer(several, backward_passes_per_step=2)


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(ONE_SCOPE)
def test_embeddings_with_and_without_dense_gradients(me: Rank) -> None:
    random = np.random.default_rng(me.rank)
    x, y = random.integers(0, 20, (32, 4)), random.integers(0, CLASSES, 32)
    results = []
    for dense in (False, True):
        keras.utils.set_random_seed(3)
        table = LAYERS.Embedding(20, 4, **({"input_length": 4} if KERAS_2 else {}))
        model = keras.Sequential([table, LAYERS.Flatten(), LAYERS.Dense(CLASSES)])
        compiled(sgd(sparse_as_dense=dense), model).fit(
            x, y, batch_size=8, verbose=0, shuffle=False
        )
        assert_nodes_agree(me, model)
        results.append(values(model))
    np.testing.assert_allclose(*results, atol=1e-6)


@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(PAIRS)
def test_layers_unfrozen_with_a_second_compile(me: Rank) -> None:
    model = network()
    model.layers[0].trainable = False
    frozen = model.layers[0].get_weights()[0].copy()
    x, y = data(me.rank)
    compiled(sgd(timing="awc"), model).fit(x, y, batch_size=8, verbose=0)
    np.testing.assert_array_equal(model.layers[0].get_weights()[0], frozen)
    model.layers[0].trainable = True
    compiled(sgd(timing="awc"), model).fit(x, y, batch_size=8, verbose=0)
    assert not np.array_equal(model.layers[0].get_weights()[0], frozen)
    model.optimizer.gossip.drain()
    assert_nodes_agree(me, model)


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(PAIRS)
def test_several_models_and_one_that_only_one_rank_has(me: Rank) -> None:
    if me.rank == 1:  # Keras numbers all layers and optimizers of a process, so names differ.
        compiled(keras.optimizers.Adam(), network()).train_on_batch(*data(0))
    first, second = network(), network()
    compiled(sgd(), first)
    compiled(sgd(method="gossip"), second)
    x, y = data(me.rank)
    for _ in range(2):
        first.fit(x, y, batch_size=8, verbose=0)
        second.fit(x, y, batch_size=16, verbose=0)
    assert_nodes_agree(me, first)
    assert_nodes_agree(me, second)
    assert first.optimizer.gossip.round == 8
    assert second.optimizer.gossip.round == 4


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(ONE_SCOPE)
def test_ways_to_train_give_the_same_weights(me: Rank) -> None:
    ways = [{"run_eagerly": True}]
    if backend() == "tensorflow":
        ways += [{"steps_per_execution": 2}, {"steps_per_execution": 3}]
    expected = values(trained(me, sgd(), epochs=2))
    for way in ways:
        model = trained(me, sgd(), epochs=2, **way)
        assert_nodes_agree(me, model)
        np.testing.assert_allclose(values(model), expected, atol=1e-6)
        assert model.optimizer.gossip.round == 8
    model = compiled(sgd())
    x, y = data(me.rank)
    for step in range(8):
        rows = slice(8 * step % 32, 8 * step % 32 + 8)
        model.train_on_batch(x[rows], y[rows])
    np.testing.assert_allclose(values(model), expected, atol=1e-6)


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(ONE_SCOPE)
def test_functional_and_subclassed_models(me: Rank) -> None:
    class Own(keras.Model):
        def __init__(self) -> None:
            super().__init__()
            self.first, self.second = LAYERS.Dense(5), LAYERS.Dense(CLASSES)

        def call(self, inputs):
            return self.second(self.first(inputs))

    keras.utils.set_random_seed(2)
    inputs = LAYERS.Input((FEATURES,))
    hidden = LAYERS.BatchNormalization()(LAYERS.Dense(4)(inputs))
    functional = keras.Model(inputs, LAYERS.Dense(CLASSES)(hidden))
    x, y = data(me.rank)
    for model in (functional, Own()):
        compiled(sgd(), model).fit(x, y, batch_size=8, verbose=0)
        trainable = [np.asarray(v.numpy()).tobytes() for v in model.trainable_variables]
        every = me.gather(trainable)
        assert all(every[rank] == every[ranks[0]] for ranks in me.nodes for rank in ranks)


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@pytest.mark.release(except_rows="3x2-auto")
@on_ranks(traced_on(FEW_RANKS[0], [Job(3), *FEW_RANKS]))
def test_overlapped_rounds_on_a_narrow_wire(me: Rank) -> None:
    model = trained(me, sgd(timing="awc", wire_dtype="bfloat16", staleness=1), epochs=3)
    model.optimizer.gossip.drain()
    assert_nodes_agree(me, model)
    assert model.optimizer.gossip.round == 12


class Waits(LAYERS.Layer):
    """A layer that waits in the forward pass until the values of the other node have arrived."""

    def __init__(self) -> None:
        super().__init__()
        self.gossip = None
        self.seen: list[bool] = []

    def look(self) -> np.ndarray:
        engine = self.gossip._model.engine if self.gossip and self.gossip.begun else None
        for flight in () if engine is None else engine.rounds.flying:
            until = time.monotonic() + 20.0
            while not flight.arrived and time.monotonic() < until:
                time.sleep(0.001)
            self.seen.append(flight.arrived)
        return np.float32(0.0)

    def call(self, x):
        if backend() == "torch":
            return x + float(self.look())
        return x + tf().ensure_shape(tf().numpy_function(self.look, [], "float32"), [])


def tf():
    import tensorflow

    return tensorflow


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@pytest.mark.release(except_rows="3x2-auto")
@on_ranks(on(BOTH, [Job(3), Job(3, "auto", 2)]))
def test_data_is_exchanged_while_the_graph_computes(me: Rank) -> None:
    wait = Waits()
    keras.utils.set_random_seed(1)
    model = keras.Sequential([LAYERS.Input((FEATURES,)), LAYERS.Dense(CLASSES), wait])
    optimizer = sgd(timing="awc")
    object.__setattr__(wait, "gossip", optimizer.gossip)
    x, y = data(me.rank)
    compiled(optimizer, model).fit(x, y, batch_size=8, epochs=2, verbose=0)
    assert wait.seen == [True] * 7


@pytest.mark.release
@pytest.mark.slow
@on_ranks(traced_on(Job(2), [Job(3)]))
def test_every_method_runs(me: Rank) -> None:
    # Tracing takes longer than training here. A graph only calls the engine and does not depend on
    # the method, so only one method of each kind runs in a graph.
    refused = set()
    for name in sorted(METHODS):
        for optimizer in (keras.optimizers.Adam(0.01), keras.optimizers.SGD(0.1, momentum=0.9)):
            try:
                wrapped = hvd.DistributedOptimizer(optimizer, method=name)
            except ConfigError:
                refused.add((name, optimizer.name))
                continue
            model = trained(me, wrapped, small(), run_eagerly=name not in IN_A_GRAPH)
            wrapped.gossip.drain()
            assert np.isfinite(values(model)).all(), name
            assert_nodes_agree(me, model)
            break
    assert {name for name, _ in refused} <= NOT_WITH_EVERY_OPTIMIZER, refused


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@pytest.mark.release(except_rows="3x2-auto")
@pytest.mark.keras3
@on_ranks(PAIRS)
def test_an_overflow_on_one_rank_stops_no_other_rank(me: Rank) -> None:
    keras.config.set_dtype_policy("mixed_float16")
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1, momentum=0.9))
    assert isinstance(optimizer, keras.optimizers.LossScaleOptimizer)
    model = compiled(optimizer)
    x, y = data(me.rank)
    for step in range(4):
        part = x[:8] * (np.float32(1e30) if (step, me.rank) == (1, 1) else 1)
        model.train_on_batch(part, y[:8])
    assert_nodes_agree(me, model)
    assert np.isfinite(values(model)).all()
    scales = me.gather(float(keras.ops.convert_to_numpy(optimizer.dynamic_scale)))
    for ranks in me.nodes:
        skipped = 1 in ranks
        assert {scales[rank] for rank in ranks} == {2.0**14 if skipped else 2.0**15}
    assert optimizer.gossip.round == 4


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@needs("tensorflow", "2.14", "bfloat16 without an abort in oneDNN")
@on_ranks(ONE_SCOPE)
def test_mixed_bfloat16_and_bfloat16_weights(me: Rank) -> None:
    for policy in ("mixed_bfloat16", "bfloat16"):
        keras.config.set_dtype_policy(policy)
        assert_nodes_agree(me, trained(me, sgd()))


@pytest.mark.keras3
@on_ranks(on(BOTH, [Job(2, "auto", 2)]))
def test_the_error_for_mixed_float16_says_how_to_scale_the_loss(me: Rank) -> None:
    keras.config.set_dtype_policy("mixed_float16")
    model = network()
    keras.config.set_dtype_policy("float32")
    compiled(sgd(), model)
    with pytest.raises(ConfigError, match="LossScaleOptimizer"):
        model.fit(*data(me.rank), verbose=0)


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(ONE_SCOPE)
def test_saved_models_load_without_this_library_and_with_it(me: Rank) -> None:
    model = trained(me, hvd.DistributedOptimizer(keras.optimizers.Adam(0.01)))
    path = f"/tmp/gossip_hvd_test_{me.job}_{me.rank}.keras"
    model.save(path)
    plain = keras.saving.load_model(path)
    assert "gossip" not in vars(plain.optimizer)
    if me.rank == 0:
        program = (
            f"import sys, {KERAS} as keras\nloaded = keras.saving.load_model({path!r})\n"
            "print(type(loaded.optimizer).__name__)\n"
            "assert not any('gossip_hvd' in name for name in sys.modules)"
        )
        elsewhere = subprocess.run(
            [sys.executable, "-c", program],
            capture_output=True,
            text=True,
            timeout=100 * SLOWER,
            check=False,
        )
        assert elsewhere.stdout.strip() == "Adam", elsewhere.stderr

    assert int(plain.optimizer.iterations.numpy()) == 4
    again = hvd.load_model(path, method="gossip")
    assert again.optimizer.gossip.method.name == "gossip"
    x, y = data(me.rank)
    again.fit(x, y, batch_size=8, verbose=0)
    assert_nodes_agree(me, again)
    assert int(again.optimizer.iterations.numpy()) == 8


@pytest.mark.extended(except_rows="3x2-auto-keras-torch")
@on_ranks(IN_A_NODE)
def test_state_from_before_the_wrapping_is_kept(me: Rank) -> None:
    optimizer = keras.optimizers.Adam(0.01)
    model = compiled(optimizer)
    x, y = data(0)
    model.fit(x, y, batch_size=8, verbose=0)
    velocity = [v.numpy().copy() for v in optimizer.variables]
    model.optimizer = hvd.DistributedOptimizer(optimizer)
    model.train_function = None
    for before, now in zip(velocity, model.optimizer.variables, strict=True):
        np.testing.assert_array_equal(before, now.numpy())
    model.fit(*data(me.rank), batch_size=8, verbose=0)
    assert_nodes_agree(me, model)
    assert int(optimizer.iterations.numpy()) == 8


@on_ranks(EQUAL)
def test_operations_on_plain_values(me: Rank) -> None:
    """The operations use all ranks in both scopes, and return tensors."""
    mean = hvd.allreduce(1.0 + me.rank)
    assert keras.ops.is_tensor(mean)
    assert mean.numpy().shape == ()
    ranks = np.arange(me.size)
    total = ranks.sum()
    assert float(mean) == 1 + ranks.mean()
    np.testing.assert_array_equal(hvd.allreduce([me.rank, 1], op=hvd.Sum), [total, me.size])
    np.testing.assert_array_equal(hvd.allreduce([me.rank, 1], average=False), [total, me.size])
    np.testing.assert_array_equal(hvd.allgather(np.full((1, 2), me.rank))[:, 0], ranks)
    np.testing.assert_array_equal(hvd.broadcast([me.rank], 1), [1])
    rows = hvd.reducescatter(np.full((8, 3), me.rank, "float32"), op=hvd.Sum)
    np.testing.assert_array_equal(rows, np.full((8 // me.size, 3), total))
    variable = keras.Variable(np.full(2, me.rank, "float32"))
    np.testing.assert_array_equal(hvd.allreduce(variable), [ranks.mean()] * 2)


@on_ranks(on(BOTH, [Job(2, "auto", 2)]))
def test_settings_without_a_meaning_are_refused_by_name(me: Rank) -> None:
    def wrap(**arguments):
        return hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), **arguments)

    with pytest.raises(ConfigError, match="process_set"):
        wrap(process_set=hvd.ProcessSet([0]), method="crossover")
    with pytest.raises(ConfigError, match="op="):
        wrap(op=hvd.Adasum)
    with pytest.raises(ValueError, match="gradient_predivide_factor"):
        wrap(op=hvd.Sum, gradient_predivide_factor=2.0)
    with pytest.raises(ValueError, match="backward_passes_per_step"):
        wrap(backward_passes_per_step=0)
    with pytest.raises(ConfigError, match="did you mean 'crossover'"):
        wrap(method="crosover")


@on_ranks(on(BOTH, [Job(2)]))
def test_wrapping_an_optimizer_again_gives_a_new_one(me: Rank) -> None:
    """The second has other variables, no momentum yet, and does not accumulate."""
    plain = keras.optimizers.SGD(1.0, momentum=0.5)
    weights = [keras.Variable(0.0, name=n) for n in "ab"]
    first = hvd.DistributedOptimizer(plain, backward_passes_per_step=2)
    gradient = ops.convert_to_tensor(1.0 + me.rank)
    for _ in range(2):
        apply(first, [gradient], weights[:1])
    second = hvd.DistributedOptimizer(plain)
    apply(second, [gradient] * 2, weights)
    assert [float(ops.convert_to_numpy(one)) for one in weights] == [-4.5, -1.5]
    assert (first.gossip.round, second.gossip.round) == (1, 1)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_accurate_keeps_replicas_equal_through_an_overflow(me: Rank) -> None:
    keras.config.set_dtype_policy("mixed_float16")
    scaling = keras.optimizers.LossScaleOptimizer(keras.optimizers.Adam(0.01), initial_scale=256.0)
    optimizer = hvd.DistributedOptimizer(scaling, recipe="accurate")
    model, (x, y) = compiled(optimizer), data(me.rank)
    model.train_on_batch(x[:8], y[:8])
    before = values(model)
    for factor in np.float32([1e30 if me.rank else 1, 1, 1]):
        model.train_on_batch(x[:8] * factor, y[:8])
    scale = optimizer.loss_scale if KERAS_2 else optimizer.dynamic_scale
    np.testing.assert_equal(keras.ops.convert_to_numpy(scale), 128)
    assert len(set(me.gather(values(model).tobytes()))) == 1
    # Two steps. Keras 2 counts the skipped one in Adam's bias correction, which shortens them.
    assert np.abs(values(model) - before).max() == pytest.approx(
        0.0177 if KERAS_2 else 0.02, rel=0.05
    )

"""Training loops of TensorFlow on two ranks: correct weights, or an error with a clear message."""

from __future__ import annotations

import logging
import warnings

import numpy as np
import pytest
import tensorflow as tf
from any_keras import keras
from rank import Rank
from ranks import Job, on_ranks
from which_keras import KERAS_2

import gossip_hvd.tensorflow as hvd
from gossip_hvd.adapter.variables.training import backend_variable
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import METHODS, method_of
from tools.tables import features_of

TWO_NODES = [Job(2, adapter="tensorflow")]
ONE_NODE = [Job(2, "auto", 2, adapter="tensorflow")]


class AutoGraphWarnings(logging.Handler):
    """Stores TensorFlow's messages about AutoGraph within the ``with`` block."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if "AutoGraph" in record.getMessage():
            self.lines.append(record.getMessage())

    def __enter__(self) -> AutoGraphWarnings:
        tf.get_logger().addHandler(self)
        return self

    def __exit__(self, *_: object) -> None:
        tf.get_logger().removeHandler(self)


@pytest.mark.extended
@on_ranks([*TWO_NODES, *ONE_NODE])
def test_a_tape_matches_gradients_by_variable(me: Rank) -> None:
    for method in ("crossover", "allreduce"):
        for number, way in enumerate((lambda f: f, tf.function)):
            a, b, c, d = (tf.Variable(0.0, name=name) for name in "abcd")

            def step(a=a, b=b, c=c, d=d, method=method):
                with tf.GradientTape() as tape:
                    loss = a + c if me.rank == 0 else 2.0 * b
                tape = hvd.DistributedGradientTape(tape, method=method)
                gradients = tape.gradient(loss, [a, b, c, d])
                return [tf.zeros([]) if g is None else g for g in gradients]

            got = [float(g) for g in way(step)()]
            everywhere = method == "allreduce" or len(me.nodes) == 1
            own = [1.0, 0.0, 1.0, 0.0] if me.rank == 0 else [0.0, 2.0, 0.0, 0.0]
            assert got == ([0.5, 1.0, 0.5, 0.0] if everywhere else own), (method, number)


@on_ranks([*TWO_NODES, *ONE_NODE])
def test_a_tapes_sum_counts_every_rank_once(me: Rank) -> None:
    for method in ("allreduce", "rounded_allreduce", "crossover"):
        weight = tf.Variable(0.0)
        with tf.GradientTape() as tape:
            loss = (1.0 + me.rank) * weight
        tape = hvd.DistributedGradientTape(tape, op=hvd.Sum, method=method)
        own_only = method == "crossover" and len(me.nodes) == 2
        assert float(tape.gradient(loss, weight)) == (2 + 2 * me.rank if own_only else 3), method


@pytest.mark.release
@on_ranks(TWO_NODES)
def test_the_feature_matrix_says_what_keras_and_a_tape_accept(me: Rank) -> None:
    def accepted(wrap, wrapped, **options) -> bool:
        try:
            wrap(wrapped, **options)
        except ConfigError:
            return False
        return True

    for name in METHODS:
        cells = features_of(method_of(name))
        for timing, taken in (("blocking", ("yes", "not delayed")), ("delayed", ("yes",))):
            tape = accepted(
                hvd.DistributedGradientTape, tf.GradientTape(), method=name, timing=timing
            )
            assert tape == (cells["tape"] in taken), (name, timing)
        for kind in ("SGD", "Adam", "RMSprop"):
            optimizer = getattr(keras.optimizers, kind)(0.1)
            listed = cells["Keras"] == "yes" or kind in cells["Keras"].split(", ")
            assert accepted(hvd.DistributedOptimizer, optimizer, method=name) == listed, (
                name,
                kind,
            )


@pytest.mark.extended
@on_ranks([*TWO_NODES, *ONE_NODE])
def test_an_optimizer_in_a_graph_matches_gradients_by_variable(me: Rank) -> None:
    for method in ("crossover", "allreduce"):
        a, b, c, d = every = [tf.Variable(0.0, name=name) for name in "abcd"]
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0), method=method)
        optimizer.build(every)

        @tf.function
        def step(a=a, b=b, c=c, every=every, optimizer=optimizer):
            with tf.GradientTape() as tape:
                loss = a + c if me.rank == 0 else 2.0 * b
            optimizer.apply_gradients(zip(tape.gradient(loss, every), every, strict=True))

        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            step()
        assert [float(v) for v in every] == [-0.5, -1.0, -0.5, 0.0]
        assert d.name == "d:0"


@pytest.mark.extended
@on_ranks([*TWO_NODES, *ONE_NODE])
def test_rows_of_an_embedding_that_only_one_rank_uses(me: Rank) -> None:
    """The gradient of an embedding is sparse. Here rank 1 has no such gradient."""
    for way in (lambda f: f, tf.function):
        for as_dense in (False, True):
            table, dense = tf.Variable(tf.zeros([4, 1])), tf.Variable(0.0)
            every = [table, dense]
            optimizer = hvd.DistributedOptimizer(
                keras.optimizers.SGD(1.0), sparse_as_dense=as_dense
            )
            optimizer.build(every)

            def step(table=table, dense=dense, optimizer=optimizer, every=every):
                with tf.GradientTape() as tape:
                    loss = 2.0 * dense
                    if me.rank == 0:
                        loss += tf.reduce_sum(tf.nn.embedding_lookup(table, [1]))
                optimizer.apply_gradients(zip(tape.gradient(loss, every), every, strict=True))

            way(step)()
            np.testing.assert_allclose(table.numpy()[:, 0], [0, -0.5, 0, 0])
            assert float(dense) == -2.0


@on_ranks(ONE_NODE)
def test_one_rank_has_a_sparse_gradient_and_the_other_a_dense_one(me: Rank) -> None:
    for way in (lambda f: f, tf.function):
        table = tf.Variable(tf.zeros([2, 1]))
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0))

        def step(table=table, optimizer=optimizer):
            with tf.GradientTape() as tape:
                rows = tf.nn.embedding_lookup(table, [1]) if me.rank == 0 else table
                loss = tf.reduce_sum(rows)
            optimizer.apply_gradients([(tape.gradient(loss, table), table)])

        way(step)()
        np.testing.assert_allclose(table.numpy()[:, 0], [-0.5, -1.0])


@on_ranks(TWO_NODES)
def test_a_tape_accepts_other_structures_than_a_list_of_variables(me: Rank) -> None:
    v, unused, x = tf.Variable(3.0), tf.Variable(1.0), tf.constant(2.0)
    kept = keras.Variable(3.0)

    def tape(function, persistent=False):
        with tf.GradientTape(persistent=persistent) as made:
            made.watch(x)
            y = function()
        return hvd.DistributedGradientTape(made), y

    one, y = tape(lambda: v * x)
    assert float(one.gradient(y, v)) == 2.0
    one, y = tape(lambda: v * x)
    assert float(one.gradient(y, x)) == 3.0
    one, y = tape(lambda: v * x)
    got = one.gradient(y, {"variable": v, "input": x, "unused": unused})
    assert [float(got["variable"]), float(got["input"]), got["unused"]] == [2.0, 3.0, None]
    one, y = tape(lambda: v * x, persistent=True)
    assert [float(one.gradient(y, [v])[0]) for _ in range(2)] == [2.0, 2.0]
    one, y = tape(lambda: v * x)
    zero = tf.UnconnectedGradients.ZERO
    assert float(one.gradient(y, [v, unused], unconnected_gradients=zero)[1]) == 0.0
    one, y = tape(lambda: v * x)
    assert float(one.gradient(y, [v], output_gradients=[tf.constant(2.0)])[0]) == 4.0
    one, y = tape(lambda: backend_variable(kept) * x)
    assert float(one.gradient(y, [kept])[0]) == 2.0
    one, y = tape(lambda: tf.stack([v * x, v]), persistent=True)
    np.testing.assert_allclose(one.jacobian(y, v), [2.0, 1.0])
    with tf.GradientTape() as outer:  # a gradient penalty, as in WGAN-GP
        with tf.GradientTape() as inner:
            inner.watch(x)
            y = v * x * x
        penalty = inner.gradient(y, x) ** 2
    outer = hvd.DistributedGradientTape(outer)
    assert float(outer.gradient(penalty, [v])[0]) == 2 * 3 * (2 * 2) ** 2


@pytest.mark.extended
@on_ranks(TWO_NODES)
def test_autograph_does_not_convert_our_functions(me: Rank) -> None:
    weight = tf.Variable([1.0 + me.rank])
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1))

    @tf.function
    def everything():
        hvd.broadcast_variables([weight], root_rank=0)
        total = hvd.allreduce(tf.ones([2]), op=hvd.Sum) + tf.reduce_sum(hvd.allgather(weight))
        hvd.alltoall(tf.ones([2]))
        hvd.reducescatter(tf.ones([2]))
        hvd.grouped_allreduce([weight, weight])
        hvd.broadcast(weight, 0)
        hvd.size_op(), hvd.rank_op(), hvd.local_rank_op()
        who = hvd.rank() + hvd.size() + hvd.local_rank() + hvd.node() + hvd.node_size()
        assert hvd.is_initialized()
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(weight * weight)
            loss = loss if KERAS_2 else optimizer.scale_loss(loss)
        gradient = tape.gradient(loss, weight)
        optimizer.apply_gradients([(gradient, weight)])
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(other * other)
        tape = hvd.DistributedGradientTape(tape)
        other.assign_sub(0.1 * tape.gradient(loss, other))
        return total + who

    other = tf.Variable([1.0])
    with AutoGraphWarnings() as log:
        everything()
    assert log.lines == []


@pytest.mark.extended
@on_ranks(TWO_NODES)
def test_a_signature_and_several_tapes(me: Rank) -> None:
    a, b = tf.Variable(1.0), tf.Variable(1.0)
    first = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1))
    second = hvd.DistributedOptimizer(keras.optimizers.Adam(0.1))

    @tf.function(input_signature=[tf.TensorSpec([None])])
    def step(x):
        with tf.GradientTape() as one, tf.GradientTape() as two:
            generator, critic = tf.reduce_sum(a * x), tf.reduce_sum(a * b * x)
        first.apply_gradients([(one.gradient(generator, a), a)])
        second.apply_gradients([(two.gradient(critic, b), b)])

    for length in (1, 2):
        step(tf.ones([length]))
    assert first.gossip.round == second.gossip.round == 2
    every = me.gather([float(a), float(b)])
    np.testing.assert_allclose(every[0], every[1], atol=1e-6)


@on_ranks(ONE_NODE)
def test_one_optimizer_twice_in_one_graph(me: Rank) -> None:
    a, b = tf.Variable(0.0, name="a"), tf.Variable(0.0, name="b")
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0))
    optimizer.build([a, b])

    @tf.function
    def step():
        for variable in (a, b, a):
            optimizer.apply_gradients([(tf.constant(1.0 + me.rank), variable)])

    step()
    assert [float(a), float(b)] == [-3.0, -1.5]


@on_ranks(TWO_NODES)
def test_a_tape_and_subsets(me: Rank) -> None:
    a, b = tf.Variable(2.0 * me.rank), tf.Variable(1.0)
    for variables in ([a], [a, b], [b], [a]):
        with tf.GradientTape() as tape:
            loss = a * b
        tape = hvd.DistributedGradientTape(tape)
        tape.gradient(loss, variables)
    assert float(a) == 1.0


@on_ranks(TWO_NODES)
def test_variables_in_another_order_are_refused_in_a_graph_too(me: Rank) -> None:
    pair = [tf.Variable(0.0, name="alpha"), tf.Variable(1.0, name="beta")]
    mine = pair if me.rank == 0 else pair[::-1]
    with pytest.raises(tf.errors.OpError, match="sorted list"):
        tf.function(lambda: hvd.broadcast_variables(mine, 0))()
    with tf.GradientTape() as tape:
        loss = pair[0] * pair[1]
    with pytest.raises(ConfigError, match="sorted list"):
        hvd.DistributedGradientTape(tape).gradient(loss, mine)


@on_ranks(TWO_NODES)
def test_tensorflows_own_distribution_is_refused_by_name(me: Rank) -> None:
    strategy = tf.distribute.MirroredStrategy(["CPU:0"])
    with strategy.scope():
        variable = tf.Variable(1.0)
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1))

    def step():
        with tf.GradientTape() as tape:
            loss = variable * 2.0
        optimizer.apply_gradients([(tape.gradient(loss, variable), variable)])

    with pytest.raises(ConfigError, match=r"tf\.distribute"):
        strategy.run(step)
    with strategy.scope(), tf.GradientTape() as tape:
        loss = variable * 2.0
        with pytest.raises(ConfigError, match=r"tf\.distribute"):
            hvd.DistributedGradientTape(tape).gradient(loss, variable)


@on_ranks(TWO_NODES)
def test_a_state_of_plain_variables(me: Rank) -> None:
    variable = tf.Variable([1.0 + me.rank])
    state = hvd.elastic.TensorFlowState([variable], step=me.rank)
    state.sync()
    assert (state.step, float(variable[0])) == (0, 1.0)
    variable.assign([5.0])
    state.restore()
    assert float(variable[0]) == 1.0
    with pytest.raises(ConfigError, match="give the variables"):
        hvd.elastic.TensorFlowState()

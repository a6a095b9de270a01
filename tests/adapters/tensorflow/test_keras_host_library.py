"""``method="auto"`` under Keras: one traced step averages with Horovod, or with this library."""

from __future__ import annotations

import time
from importlib import import_module
from unittest import mock

import numpy as np
import pytest
from any_keras import keras
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from warned import warned
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.adapter.host_reduction import Devices
from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.variables.front import training_of
from gossip_hvd.auto.candidates import HostLibrary
from gossip_hvd.auto.step_times.round_timer import RoundTimer
from gossip_hvd.engine.weights import equal_replicas
from gossip_hvd.tensorflow.keras.backend import framework

pytestmark = pytest.mark.oldest

SINGLE, UNEQUAL = Job(2, adapter="tensorflow"), Job(3, "auto", 2, "tensorflow")
ON_TORCH = [] if KERAS_2 else [Job(3, "auto", 2, "keras-torch")]
TO_AND_FRO = {0: "host", 1: "host", 3: "allreduce", 5: "host"}
ROWS, WIDTH, RATE = 4, 192, 5.0


def samples(rank, step):
    random = np.random.default_rng(100 * step + rank)
    return random.integers(20, size=ROWS), random.normal(size=(ROWS, WIDTH)).astype(np.float32)


class Run:
    """A table of rows and two matrices with SGD; its control is NumPy, with all ranks' samples."""

    def __init__(self, me, *, compiled=None, **options):
        keras.utils.set_random_seed(0)
        dense = (keras.layers.Dense(WIDTH, use_bias=False) for _ in range(2))
        rows = keras.Input((), dtype="int32"), keras.layers.Embedding(20, WIDTH)
        self.me, self.model, self.steps = me, keras.Sequential([*rows, *dense]), 0
        self.control = [one.astype(np.float64) for one in self.model.get_weights()]
        rate = RATE if options.get("op") == hvd.Sum else RATE * me.size
        options = {"method": "auto", **options}
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(rate), **options)
        self.model.compile(optimizer, "mse", **(compiled or {}))
        self.gossip = optimizer.gossip

    def train(self, steps):
        numbers = range(self.steps, self.steps + steps)
        batches = [samples(self.me.rank, step) for step in numbers]
        inputs, targets = map(np.concatenate, zip(*batches, strict=True))
        self.model.fit(inputs, targets, batch_size=ROWS, shuffle=False, verbose=0)
        for _ in numbers:
            self.step_control(range(self.me.size))
        return self

    def step_control(self, ranks):
        table, first, second = self.control
        batches = [samples(rank, self.steps) for rank in ranks]
        inputs, targets = map(np.concatenate, zip(*batches, strict=True))
        hidden = table[inputs] @ first
        slope = 2 * (hidden @ second - targets) / (ROWS * WIDTH)
        of_table = np.zeros_like(table)
        np.add.at(of_table, inputs, slope @ second.T @ first.T)
        gradients = of_table, table[inputs].T @ (slope @ second.T), hidden.T @ slope
        self.control = [w - RATE * g for w, g in zip(self.control, gradients, strict=True)]
        self.steps += 1

    @property
    def error(self):
        pairs = zip(self.model.get_weights(), self.control, strict=True)
        return max(abs(ours - expected).max() for ours, expected in pairs)

    @property
    def is_equal_everywhere(self):
        values = b"".join(one.tobytes() for one in self.model.get_weights())
        return len(set(self.me.gather(values))) == 1


class HostRounds:
    """Within it, ``numbers`` gets each round whose step has reported a wait for Horovod."""

    def __init__(self, engine):
        self.numbers, self._engine = [], engine
        self._patch = mock.patch.object(RoundTimer, "waited_for_host", self._note)

    def _note(self, seconds):
        assert 0 <= seconds < 100
        self.numbers += [number] if (number := self._engine().number) else []

    def __enter__(self):
        self._patch.start()
        return self

    def __exit__(self, *_):
        self._patch.stop()


@on_ranks([SINGLE, UNEQUAL, Job(3, "world", 2, "tensorflow"), *ON_TORCH])
def test_one_step_function_trains_as_one_process(me: Rank) -> None:
    in_one_call = 1 if me.job.adapter == "keras-torch" else 4
    options = {"op": hvd.Sum, "groups": 2} if me.job.scope == "world" else {}
    with scripted(TO_AND_FRO), warned(me):
        run = Run(me, compiled={"steps_per_execution": in_one_call}, **options)
        with HostRounds(lambda: run.gossip._model.engine) as host:
            sent = run.train(8).gossip._model.engine.record.bytes_sent
            run.train(4)
    assert host.numbers == [1, 2, *range(5, 12)]
    assert run.gossip._model.engine.record.bytes_sent - sent < 1000
    assert run.error < 1e-6
    assert run.is_equal_everywhere


@on_ranks([UNEQUAL, *ON_TORCH])
def test_nccl_connects_every_set_before_the_first_average(me: Rank) -> None:
    kind, node = type(framework()), [[0, 1]] * (me.rank < 2)
    devices = Devices(["cuda"], [], [f"the GPU of rank {me.rank}"])
    for method, expected in (("auto", [[0, 1, 2], *node]), ("crossover", node)):
        with (
            mock.patch.object(kind, "devices", return_value=devices),
            mock.patch.object(kind, "start_nccl", wraps=framework().start_nccl) as start,
            warned(me),
        ):
            Run(me, method=method).train(1)
        assert [call.args[1].ranks for call in start.call_args_list] == expected


@on_ranks([UNEQUAL, *ON_TORCH])
def test_bfloat16_counts_as_the_float32_that_horovod_sends_and_may_go_in_fp16(me: Rank) -> None:
    layer = keras.layers.Dense(64, use_bias=False, kernel_initializer="zeros", dtype="bfloat16")
    model = keras.Sequential([keras.Input((64,)), layer])
    with scripted({0: "host", 1: "host-fp16"}), warned(me):
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0), method="auto")
        model.compile(optimizer, "mae")
        model.fit(np.ones((3, 64)), np.full((3, 64), 100.0), batch_size=1, verbose=0)
    assert optimizer.gossip._model.host.library() == HostLibrary("Horovod", True, widening=2.0)
    assert np.allclose(model.get_weights()[0].astype(np.float32), 3 / 64)


@on_ranks([SINGLE])
def test_a_table_whose_rows_horovod_gathers_is_read_less_often(me: Rank) -> None:
    def spacing(**options):
        model = keras.Sequential([keras.Input((), dtype="int32"), keras.layers.Embedding(1000, 1)])
        quickly_read = mock.patch("gossip_hvd.auto.sampling.samples.QUICKLY_READ", 1000)
        with scripted({0: "host"}), quickly_read:
            optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(), method="auto", **options)
            model.compile(optimizer, "mse")
            model.fit(np.arange(8), np.zeros([8, 1]), batch_size=4, verbose=0)
            return optimizer._gossip_adapter.sampler.weight_spacing

    assert spacing() == 8
    assert spacing(sparse_as_dense=True) == 1


@on_ranks([SINGLE])
def test_accumulated_eager_and_compiled_steps_are_those_of_the_exact_all_reduce(me: Rank) -> None:
    cases = [
        ({"backward_passes_per_step": 2}, {}),
        ({"gradient_predivide_factor": 4.0}, {"run_eagerly": True}),
        ({"sparse_as_dense": True}, {"jit_compile": True}),
    ]
    for options, compiled in cases:
        passes = options.get("backward_passes_per_step", 1)
        exact = Run(me, compiled=compiled, method="allreduce", **options).train(6 * passes)
        with scripted(TO_AND_FRO):
            run = Run(me, compiled=compiled, **options)
            with HostRounds(lambda run=run: run.gossip._model.engine) as host:
                run.train(6 * passes)
        assert host.numbers == [1, 2, 5], options
        run.control = exact.model.get_weights()
        assert run.error < 1e-6, options


@on_ranks([SINGLE])
def test_updates_overlap_with_backward_as_under_horovod(me: Rank) -> None:
    tf, overlapped = import_module("tensorflow"), []

    def wait_for_update(before):
        """Hold up backward until a later layer's weights change, for at most three seconds."""
        deadline = time.monotonic() + (3 if run.gossip._model.engine.number == 10 else 0)
        while time.monotonic() < deadline and np.array_equal(read(), before):
            time.sleep(0.01)
        overlapped.append(not np.array_equal(read(), before))
        return np.float32(1)

    def read():
        return np.array(layers[-2].kernel.numpy())

    class Held(keras.layers.Layer):
        def call(self, x):
            before = tf.numpy_function(lambda _: read(), [x], tf.float32, stateful=False)

            @tf.custom_gradient
            def held(x):
                def gradient(upstream):
                    one = tf.numpy_function(wait_for_update, [before], tf.float32, stateful=False)
                    return upstream * tf.ensure_shape(one, ())

                return x + 0 * tf.reduce_sum(before), gradient

            return tf.ensure_shape(held(x), x.shape)

    layers = [keras.layers.Dense(512, use_bias=False) for _ in range(12)]
    model = keras.Sequential([keras.Input((512,)), *layers[:4], Held(), *layers[4:]])
    with scripted({0: "host"}):
        run = hvd.DistributedOptimizer(keras.optimizers.SGD(0.01), method="auto")
        model.compile(run, "mse")
        x = np.random.default_rng(me.rank).normal(size=(12, 512)).astype(np.float32)
        callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0)]
        model.fit(x, x, batch_size=1, verbose=0, callbacks=callbacks)
    assert not overlapped[0]
    assert overlapped[10]


@on_ranks([UNEQUAL, *ON_TORCH])
def test_it_changes_to_fp16_and_to_gossip_and_ends_with_one_model(me: Rank) -> None:
    with scripted({1: "host-fp16", 3: "gossip", 5: "host"}):
        run = Run(me)
        with HostRounds(lambda: run.gossip._model.engine) as host:
            assert 1e-6 < run.train(3).error < 1e-3
            run.train(5)
    assert host.numbers == [1, 2, 6, 7]
    assert run.is_equal_everywhere


@on_ranks([UNEQUAL, Job(3, "auto", 3, "tensorflow"), *ON_TORCH])
def test_ranks_that_have_joined_count_as_zeros(me: Rank) -> None:
    steps = [6, 2, 4]
    with scripted({1: "host"}):
        run = Run(me)
        start = run.control
        run.train(steps[me.rank])
        hvd.join()
    run.control, run.steps = start, 0
    for step in range(max(steps)):
        run.step_control([rank for rank, count in enumerate(steps) if step < count])
    assert run.error < 1e-6


@on_ranks([SINGLE])
def test_join_ends_if_a_dropped_optimizer_is_collected_on_one_rank_only(me: Rank) -> None:
    with scripted({0: "host"}):
        dropped = Run(me).train(1)
        if me.rank == 0:
            training_of(dropped.gossip).optimizer = lambda: None
        run = Run(me).train(2 + me.rank)
        hvd.join()
    assert run.is_equal_everywhere


@on_ranks([UNEQUAL])
def test_two_tapes_in_one_graph_change_in_different_rounds(me: Rank) -> None:
    tf, tensorflow_hvd = import_module("tensorflow"), import_module("gossip_hvd.tensorflow")
    variables = [tf.Variable(tf.zeros(3)) for _ in range(2)]

    @tf.function
    def step(both):
        for variable in variables[: 1 + both]:
            with tf.GradientTape() as tape:
                loss = tf.reduce_sum(variable * me.rank)
            tape = tensorflow_hvd.DistributedGradientTape(tape, method="auto")
            variable.assign_add(tape.gradient(loss, [variable])[0])

    # The second is two rounds behind, so each has rounds in which only the other uses Horovod.
    with scripted({1: "host", 4: "allreduce"}):
        for number in range(8):
            step(number >= 2)
    np.testing.assert_allclose([one.numpy() for one in variables], [[8] * 3, [6] * 3], rtol=1e-6)


@on_ranks([SINGLE])
def test_a_graph_trains_and_is_timed_with_op_determinism(me: Rank) -> None:
    config = import_module("tensorflow.python.framework.config")
    config.enable_op_determinism()
    try:
        with scripted(TO_AND_FRO), warned(me):
            run = Run(me)
            with HostRounds(lambda: run.gossip._model.engine) as host:
                run.train(8)
    finally:
        config.disable_op_determinism()
    assert host.numbers == [1, 2, 5, 6, 7]
    assert run.error < 1e-6


@on_ranks([SINGLE])
def test_weights_are_sampled_after_the_round_even_if_the_update_precedes_it(me: Rank) -> None:
    count_round, sampled = Model.reduced, []

    def late_round(model):
        time.sleep(0.02)
        count_round(model)

    def keep_sample(replicas, *_):
        sampled.append(replicas._rounds.number)

    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4, kernel_initializer="ones")])
    rows = np.ones((34, 4), np.float32)
    with (
        scripted({0: "host"}),
        mock.patch.object(equal_replicas, "PERIOD", 2),
        mock.patch.object(Model, "reduced", late_round),
        mock.patch.object(equal_replicas.EqualReplicas, "keep_sample", keep_sample),
    ):
        model.compile(hvd.DistributedOptimizer(keras.optimizers.Adam(), method="auto"), "mse")
        model.fit(rows, rows, batch_size=1, verbose=0)
    assert sampled == [*range(2, 35, 2)]


@on_ranks([UNEQUAL])
def test_the_graph_of_a_named_method_trains_beside_it(me: Rank) -> None:
    named = Run(me, method="allreduce").train(1)
    with scripted({1: "host"}):
        run = Run(me).train(3)
    assert run.gossip._model.uses_host
    assert max(run.error, named.train(1).error) < 1e-6


@on_ranks([UNEQUAL])
def test_horovods_own_calls_see_all_ranks_whatever_the_job_has_chosen(me: Rank) -> None:
    tf, horovod = import_module("tensorflow"), import_module("horovod.tensorflow")

    def direct(own):
        return [horovod.broadcast(own, 2), horovod.allreduce(own), horovod.size_op()]

    with scripted({1: "host", 3: "allreduce"}):
        run, in_graph = Run(me), tf.function(direct)
        for _ in range(2):
            run.train(2)
            for call in (direct, in_graph):
                assert call(tf.constant(float(me.rank))) == [2, 1, 3]
    assert run.error < 1e-6


@on_ranks([SINGLE])
def test_the_optimizer_gets_only_the_rows_that_horovod_has_gathered(me: Rank) -> None:
    import tensorflow as tf

    import gossip_hvd.tensorflow as tensorflow_hvd

    table = tf.Variable(tf.zeros([50, 2]))

    @tf.function
    def gradient(rows):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(tf.gather(table, rows))
        return tensorflow_hvd.DistributedGradientTape(tape, method="auto").gradient(loss, [table])

    expected = np.zeros((50, 2))
    expected[:2] = 0.5
    with scripted({0: "host", 2: "allreduce"}):
        for rows in (2, 2, 50):
            (mean,) = gradient(tf.constant([me.rank]))
            assert len(mean.indices) == rows
            np.testing.assert_array_equal(tf.convert_to_tensor(mean), expected)


@on_ranks([SINGLE, UNEQUAL])
def test_small_gradients_are_averaged_as_one_tensor_on_every_route(me: Rank) -> None:
    horovod = import_module("horovod.tensorflow")
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((3,)), *(keras.layers.Dense(3) for _ in range(4))])
    control = keras.models.clone_model(model)
    control.set_weights(model.get_weights())
    control.compile(keras.optimizers.SGD(0.1), "mse")
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), method="auto"), "mse")
    rows = np.random.default_rng(0).normal(size=(8, me.size, 2, 3)).astype(np.float32)
    mine, every = rows[:, me.rank].reshape(-1, 3), rows.reshape(-1, 3)
    with (
        scripted(TO_AND_FRO),
        mock.patch.object(horovod, "allreduce", wraps=horovod.allreduce) as spy,
    ):
        model.fit(mine, -mine, batch_size=2, shuffle=False, verbose=0)
    control.fit(every, -every, batch_size=2 * me.size, shuffle=False, verbose=0)
    shapes = {tuple(call.args[0].shape) for call in spy.call_args_list}
    assert shapes == {(48,), (8,)}, "all gradients, and in fp16 a flag for each tensor's range"
    for ours, expected in zip(model.get_weights(), control.get_weights(), strict=True):
        np.testing.assert_allclose(ours, expected, atol=1e-6)

"""The calls of Horovod's interface for TensorFlow, and the steps of a tape and of Keras's ``fit``.

Horovod's own Keras adapter averages nothing under Keras 3, so its model has Horovod's tape in
``train_step``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from typing import Any

import keras
import tensorflow as tf

from benchmarks.calls import SIZES, WARM_STEPS, Row


def calls(hvd: Any) -> Iterator[Row]:
    """Yield the collectives; ``hvd`` is Horovod's module or ours."""
    for label, (size, repeats) in SIZES.items():
        values, rows = tf.random.normal([size]), tf.random.normal([max(size, hvd.size())])
        for kind, (call, tensor) in {
            "allreduce": (hvd.allreduce, values),
            "broadcast": (partial(hvd.broadcast, root_rank=0), values),
            "allgather": (hvd.allgather, values),
            "alltoall": (hvd.alltoall, rows),
            "reducescatter": (hvd.reducescatter, rows),
        }.items():
            yield Row(f"{kind}, {label}", partial(call, tensor), repeats)
            if kind in ("allreduce", "allgather"):
                named = tf.function(partial(call, name=f"{kind}_{size}"))
                yield Row(f"{kind} in a graph, {label}", partial(named, tensor), repeats)
    many = [tf.random.normal([1000]) for _ in range(200)]
    yield Row("allreduce, 4 kB", partial(hvd.allreduce, many[0]), 40)
    lookups = tf.IndexedSlices(tf.random.normal([512, 32]), tf.range(512), tf.constant([999, 32]))
    yield Row("allreduce, 512 sparse rows", partial(hvd.allreduce, lookups), 20)
    for kind in ("allreduce", "allgather", "reducescatter"):
        yield Row(f"grouped_{kind} of 200", partial(getattr(hvd, f"grouped_{kind}"), many), 10)
    own = [tf.random.normal([1024, 1024], hvd.rank()) for _ in range(25)]
    weights, received = [*map(tf.Variable, own)], []

    def from_rank_0() -> None:
        for variable, values in zip(weights, own, strict=True):
            variable.assign(values)
        hvd.broadcast_variables(weights, 0)
        # A script calls it once, so no call may use the memory of the one before.
        received.append([variable.value() for variable in weights])

    yield Row("broadcast_variables, 100 MB", from_rank_0, 3)

    def in_one_graph(call: Callable[..., Any], count: int, name: str) -> Callable[[], object]:
        variables = [*map(tf.Variable, many[:count])]
        return tf.function(
            lambda: [call(2 * v, name=f"{name}_{i}") for i, v in enumerate(variables)]
        )

    yield Row("200 allreduces in a graph", in_one_graph(hvd.allreduce, 200, "sum"), 20)
    yield Row("3 allgathers in a graph", in_one_graph(hvd.allgather, 3, "few"), 20)
    yield Row("200 allgathers in a graph", in_one_graph(hvd.allgather, 200, "many"), 10)


def models(kind: type[keras.Sequential]) -> Iterator[tuple[str, Any, Any, Any]]:
    """Yield the name, the model, the optimizer and a batch of each job."""
    rows = tf.random.normal([32, 64])
    for depth in (2, 100):
        layers = [keras.layers.Dense(64, "relu") for _ in range(depth)]
        yield (
            f"{2 * depth} tensors",
            kind([keras.Input((64,)), *layers]),
            keras.optimizers.Adam(),
            rows,
        )
    table = [keras.Input((), dtype="int32"), keras.layers.Embedding(500_000, 32)]
    indices = tf.random.uniform([512], 0, 500_000, tf.int32)
    model = kind([*table, keras.layers.Dense(1)])
    yield "a sparse table of 64 MB", model, keras.optimizers.SGD(), indices


def tape_steps(hvd: Any, options: dict[str, Any]) -> Iterator[Row]:
    """Yield the steps of a ``tf.function`` with ``DistributedGradientTape``."""

    def step(model: Any, optimizer: Any, batch: Any) -> Any:
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(model(batch) ** 2)
        sources = [variable.value for variable in model.trainable_variables]
        gradients = hvd.DistributedGradientTape(tape, **options).gradient(loss, sources)
        optimizer.apply(gradients, model.trainable_variables)
        return loss

    for name, model, optimizer, batch in models(keras.Sequential):
        optimizer.build(model.trainable_variables)
        hvd.broadcast_variables([variable.value for variable in model.variables], 0)
        traced = tf.function(partial(step, model, optimizer))
        yield Row(f"step of a tape, {name}", partial(traced, batch), 40, WARM_STEPS)


def fit_steps(hvd: Any, options: dict[str, Any]) -> Iterator[Row]:
    """Yield the function that ``fit`` calls in each step; ours has ``options``."""

    class WithTape(keras.Sequential):
        def train_step(self, data: Any) -> dict[str, Any]:
            with tf.GradientTape() as tape:
                loss = self.compute_loss(y=data[1], y_pred=self(data[0], training=True))
            self._loss_tracker.update_state(loss)
            sources = [variable.value for variable in self.trainable_variables]
            gradients = hvd.DistributedGradientTape(tape).gradient(loss, sources)
            self.optimizer.apply(gradients, self.trainable_variables)
            return self.get_metrics_result()

    for name, model, optimizer, batch in models(keras.Sequential if options else WithTape):
        if options:
            optimizer = import_module("gossip_hvd.keras").DistributedOptimizer(optimizer, **options)
        model.compile(optimizer, "mse", jit_compile=False)
        hvd.broadcast_variables([variable.value for variable in model.variables], 0)
        untuned = tf.data.Options()
        untuned.autotune.enabled = False  # Its thread can delay the rank's exit by minutes.
        data = tf.data.Dataset.from_tensors((batch, tf.zeros_like(model(batch)))).repeat()
        data = data.with_options(untuned)
        model.fit(data, steps_per_epoch=WARM_STEPS, verbose=0, shuffle=False)
        yield Row(f"step of fit, {name}", partial(model.train_function, iter(data)), 40)

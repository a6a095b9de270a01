"""Small Keras models, their data, and functions that compare them."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
from any_keras import keras
from rank import Rank
from ranks import Job
from repeats import soak_only

import gossip_hvd.keras as hvd
from gossip_hvd.tensorflow.keras.callbacks.base import built

FEATURES, CLASSES = 6, 3
LAYERS = keras.layers


def on(adapters: Sequence[str], jobs: Sequence[Job]) -> list[Job]:
    """The same jobs with each adapter."""
    return [replace(job, adapter=adapter) for adapter in adapters for job in jobs]


BOTH = ("tensorflow", "keras-torch")


def traced_on(traced: Job, jobs: Sequence[Job]) -> list[Job]:
    """All jobs with PyTorch's backend, and one with TensorFlow, where each rank traces for seconds.

    For checks of code that both backends share. ``make soak`` has all jobs with both.
    """
    others = soak_only(*(job for job in jobs if job != traced))
    return on(BOTH[:1], [traced, *others]) + on(BOTH[1:], jobs)


def network(*, name: str | None = None, **arguments: Any) -> Any:
    """Two dense layers, with the same initial values on every rank."""
    keras.utils.set_random_seed(7)
    return keras.Sequential(
        [
            LAYERS.Input((FEATURES,)),
            LAYERS.Dense(8, activation="tanh", **arguments),
            LAYERS.Dense(CLASSES, dtype="float32"),
        ],
        name=name,
    )


def small() -> Any:
    """One dense layer, for tests that compile a model often."""
    keras.utils.set_random_seed(7)
    return keras.Sequential([LAYERS.Input((FEATURES,)), LAYERS.Dense(CLASSES)])


def data(rank: int, samples: int = 32) -> tuple[Any, Any]:
    """A rank's own part of the data."""
    random = np.random.default_rng(100 + rank)
    x = random.normal(size=(samples, FEATURES)).astype("float32")
    return x, (x[:, :CLASSES].argmax(1)).astype("int32")


def compiled(optimizer: Any, model: Any = None, **arguments: Any) -> Any:
    """A model that trains with the optimizer.

    The variables of the optimizer are created here. If the training step created them, TensorFlow
    would trace this step twice, and these tests spend most of their time on tracing.
    """
    model = network() if model is None else model
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(optimizer=optimizer, loss=loss, **arguments)
    built(model)
    return model


def trained(
    me: Rank,
    optimizer: Any,
    model: Any = None,
    *,
    epochs: int = 1,
    callbacks: Any = (),
    **arguments: Any,
) -> Any:
    """A model that was trained on this rank's data, with 4 steps in each epoch."""
    model = compiled(optimizer, model, **arguments)
    options = {"epochs": epochs, "verbose": 0, "shuffle": False, "callbacks": list(callbacks)}
    x, y = data(me.rank)
    if backend() == "tensorflow":
        import tensorflow as tf

        # Keras converts arrays to such a dataset itself, but then traces functions in each ``fit``.
        model.fit(tf.data.Dataset.from_tensor_slices((x, y)).batch(8), **options)
    else:
        model.fit(x, y, batch_size=8, **options)
    return model


def values(model: Any) -> Any:
    """All weights in one vector."""
    weights = [np.asarray(w, np.float64).ravel() for w in model.get_weights()]
    return np.concatenate(weights)


def assert_nodes_agree(me: Rank, model: Any) -> list[Any]:
    """Check that the ranks of a node hold the same bits; returns one vector for each node."""
    every = me.gather(values(model))
    for ranks in me.nodes:
        for rank in ranks[1:]:
            np.testing.assert_array_equal(every[rank], every[ranks[0]])
    return [every[ranks[0]] for ranks in me.nodes]


def differ(nodes: Sequence[Any]) -> bool:
    """Whether any two nodes hold different weights."""
    return any(not np.array_equal(nodes[0], other) for other in nodes[1:])


def sgd(**arguments: Any) -> Any:
    """A distributed optimizer: SGD without momentum."""
    return hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), **arguments)


def backend() -> str:
    """The name of the backend of Keras."""
    return str(keras.backend.backend())


@contextmanager
def lines() -> Iterator[list[str]]:
    """What this library logs meanwhile."""
    found: list[str] = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: found.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("gossip_hvd").addHandler(handler)
    try:
        yield found
    finally:
        logging.getLogger("gossip_hvd").removeHandler(handler)

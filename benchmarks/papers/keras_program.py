"""One rank of ``benchmarks.papers`` under Keras: trains by ``fit``, once for each case.

It has the argument, the models and the schedule of ``program.py``, and tests only at the end.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from benchmarks.papers.cases import Case, Run, append_run, times_of
from benchmarks.papers.entrants import (
    BATCH,
    BERT_BATCH,
    BERT_DECAY,
    BERT_RATE,
    DATA,
    ENTRANTS,
    LEARNING_RATE,
    MOMENTUM,
    PERCEPTRON_RATE,
)
from benchmarks.papers.keras_bert import bert
from benchmarks.papers.stretch import Stretch
from benchmarks.race.keras_models import HorovodModel, perceptron, resnet_8

LOSS = keras.losses.SparseCategoricalCrossentropy(from_logits=True)


class Task(NamedTuple):
    """A network, its learning rate, what makes its optimizer of that rate, and a rank's batch."""

    network: Callable[[Callable[[], None]], tuple[Any, Any]]
    rate: float
    optimizer: Callable[[float], Any] = partial(keras.optimizers.SGD, momentum=MOMENTUM)
    batch: int = BATCH


ADAMW = partial(keras.optimizers.AdamW, weight_decay=BERT_DECAY)

TASKS = {
    "images": Task(resnet_8, LEARNING_RATE),
    "perceptron": Task(perceptron, PERCEPTRON_RATE),
    "bert": Task(bert, BERT_RATE, ADAMW, BERT_BATCH),
}


class Steps(keras.callbacks.Callback):  # type: ignore[misc]
    """Sets each step's learning rate and sleep, and keeps the time at which the step begins."""

    def __init__(self, case: Case, rank: int, rate: float) -> None:
        super().__init__()
        self._case, self._sleeps = case, case.sleeps[:, rank]
        self._rate, self.stretch = rate, Stretch()
        self.starts: list[float] = []

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        """Begin a step."""
        self.starts.append(time.perf_counter())
        self.stretch.begin_step(self._sleeps[batch])
        self.model.optimizer.learning_rate = self._rate * self._case.rate_factor(batch + 1)


def mapped(case: Case, name: str) -> Any:
    """Return one of the data set's arrays."""
    return np.load(DATA / case.data / f"{name}.npy", mmap_mode="r")


def batches(hvd: Any, case: Case) -> Any:
    """Return this rank's shard as an endless data set."""
    mine = slice(hvd.rank(), None, hvd.size())
    shard = mapped(case, "inputs")[mine], mapped(case, "labels")[mine]
    data = tf.data.Dataset.from_tensor_slices(shard)
    options = tf.data.Options()
    options.autotune.enabled = False
    endless = data.shuffle(len(data), case.seed).repeat()
    return endless.batch(TASKS[case.task].batch, True).with_options(options)


def test(hvd: Any, case: Case, model: Any) -> tuple[float, float]:
    """Return test accuracy and loss of the model, with the mean of all batch norm statistics."""
    tensorflow = import_module(hvd.__name__.replace(".keras", ".tensorflow"))
    for statistic in model.non_trainable_weights:
        statistic.assign(tensorflow.allreduce(tf.identity(statistic)))
    mine = slice(hvd.rank(), None, hvd.size())
    scores = model(mapped(case, "test_inputs")[mine]).numpy()
    labels = mapped(case, "test_labels")[mine]
    found = [np.mean(scores.argmax(-1) == labels), float(LOSS(labels, scores))]
    accuracy, loss = tensorflow.allreduce(tf.constant(found, tf.float64)).numpy().tolist()
    return accuracy, loss


def train(hvd: Any, case: Case) -> Run:
    """Train once; return the times, and the final test accuracy and loss."""
    entrant, task = ENTRANTS[case.entrant], TASKS[case.task]
    steps = Steps(case, hvd.rank(), task.rate)
    keras.utils.set_random_seed(case.seed)  # All ranks begin with the same weights.
    layers, data = task.network(steps.stretch.end_part), batches(hvd, case)
    optimizer = task.optimizer(task.rate)
    if entrant.gossips:
        model, callbacks = keras.Model(*layers), [steps]
        optimizer = hvd.DistributedOptimizer(optimizer, seed=case.seed, **entrant.options)
    else:
        model, callbacks = HorovodModel(*layers), [steps]
        model.compression = entrant.options.get("compression", "none")
    model.compile(optimizer, LOSS)
    optimizer.build(model.trainable_weights)  # Otherwise the step is traced twice.

    hvd.allreduce(tf.zeros(1))
    began = time.perf_counter()
    model.fit(data, steps_per_epoch=case.steps, shuffle=False, verbose=0, callbacks=callbacks)
    times = times_of(case, began, [*steps.starts[1:], time.perf_counter()])
    accuracy, loss = test(hvd, case, model)
    return {**times, "seconds": times["seconds"][-1:], "accuracy": [accuracy], "loss": loss}


def main(cases: list[list[Any]], file: str, about: dict[str, str]) -> None:
    """Train each case, and append its run to the file."""
    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(4)
    hvd = import_module(ENTRANTS[cases[0][0]].library)
    hvd.init()
    # ``Steps`` only stands in for computation, so it must not keep the default from gossip.
    Steps.on_train_batch_begin.__module__ = "keras"
    for case in map(Case._make, cases):
        measured = train(hvd, case)
        if hvd.rank() == 0:
            append_run(file, case, about, measured)
    hvd.shutdown()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))

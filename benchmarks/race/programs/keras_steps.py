"""One rank of ``benchmarks.keras_steps``: times the steps of ``fit``, a block in each turn."""

from __future__ import annotations

import argparse
import json
import socket
import string
import time
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from benchmarks.race.keras_models import HorovodModel, narrow_resnet_50
from benchmarks.race.turns import await_turn
from benchmarks.testbed import Testbed

UNCOUNTED = 4
"""Steps at the start of each block."""

parser = argparse.ArgumentParser(allow_abbrev=False)
parser.add_argument("--library", choices=("horovod", "gossip_hvd"))
parser.add_argument("--rows", type=json.loads)
parser.add_argument("--repeats", type=int)
parser.add_argument("--steps", type=int)
parser.add_argument("--turns", type=Path)
parser.add_argument("--out", type=Path)
given, _ = parser.parse_known_args()

tf.config.threading.set_intra_op_parallelism_threads(1)
tf.config.threading.set_inter_op_parallelism_threads(4)
hvd = import_module(f"{given.library}.tensorflow")
hvd.init()


@cache
def compiled(width: int, sleep: float, clipnorm: float | None) -> Any:
    keras.utils.set_random_seed(0)
    optimizer = keras.optimizers.SGD(1e-4, 0.9, global_clipnorm=clipnorm)
    if given.library == "horovod":
        model = HorovodModel(*narrow_resnet_50(width, sleep))
    else:
        model = keras.Model(*narrow_resnet_50(width, sleep))
        optimizer = hvd.DistributedOptimizer(optimizer, method="crossover")
    model.compile(optimizer, keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    optimizer.build(model.trainable_weights)  # Otherwise the step is traced twice.
    return model


def time_block(model: Any) -> dict[str, float]:
    """Return the mean seconds of a step, by the clock and in processor time."""
    images = np.random.default_rng(hvd.rank()).normal(size=(2, 2, 2, 3)).astype("float32")
    options = tf.data.Options()
    options.autotune.enabled = False
    data = tf.data.Dataset.from_tensors((images, [1, 2])).repeat().with_options(options)
    marks = []
    clock = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda *_, **__: marks.append((time.perf_counter(), time.process_time()))
    )
    steps = UNCOUNTED + given.steps
    model.fit(data, steps_per_epoch=steps, shuffle=False, verbose=0, callbacks=[clock])
    step, cpu = np.subtract(marks[-1], marks[UNCOUNTED - 1]) / given.steps
    return {"step": step, "cpu": cpu}


results = []
for row in given.rows:
    if row["megabits"] and hvd.rank() == 0:
        bed = Testbed(name=socket.gethostname().rstrip(string.digits))
        for host in bed.hosts:
            bed.rate(host, f"{row['megabits']}mbit")
    model = compiled(row["width"], row["sleep"], row["clipnorm"])
    blocks = []
    for _ in range(given.repeats):
        await_turn(given.turns, hvd.rank())
        blocks.append(time_block(model))
    nbytes = 4 * sum(int(np.prod(weight.shape)) for weight in model.trainable_weights)
    results.append({"nbytes": nbytes, "blocks": blocks})
(given.out / f"{hvd.rank()}.json").write_text(json.dumps({"results": results}))

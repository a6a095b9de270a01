"""One rank of ``benchmarks.real_size``: times the steps of some entrants, a block in each turn."""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.race.turns import await_turn
from benchmarks.real_size.rows import ALONE, EVERY_ROW, HOROVOD, INSIDE_THE_NODE, OURS, WARM_UP

parser = argparse.ArgumentParser(allow_abbrev=False)
parser.add_argument("--row", choices=EVERY_ROW)
parser.add_argument("--entrants", type=json.loads)
parser.add_argument("--width", type=int)
parser.add_argument("--compute", type=float)
parser.add_argument("--repeats", type=int)
parser.add_argument("--steps", type=int)
parser.add_argument("--turns", type=Path)
parser.add_argument("--out", type=Path)
given, _ = parser.parse_known_args()
row = EVERY_ROW[given.row]

library = "gossip_hvd" if given.entrants[0] in OURS else "horovod"
hvd = import_module(f"{library}.{'tensorflow' if row.keras else 'torch'}")


def train_torch(entrant: str, steps: int, after_step: Callable[[], object]) -> None:
    """Train a new model for so many steps."""
    import torch

    from benchmarks.real_size.model import SleepingResNet

    torch.set_num_threads(1)
    model = SleepingResNet(given.compute, hvd.rank(), given.width)
    optimizer: Any = torch.optim.SGD(model.parameters(), 0.1, 0.9, fused=True)
    if row.optimizer == "AdamW":
        optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    if entrant != ALONE or row.ranks > 1:
        others = {HOROVOD: {"compression": hvd.Compression.fp16}, ALONE: INSIDE_THE_NODE}
        options = (OURS | others).get(entrant, {})
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    for _ in range(steps):
        optimizer.zero_grad()
        model().backward()
        optimizer.step()
        after_step()
    if entrant in OURS:
        hvd.average_parameters(model)
        optimizer.gossip.close()


def train_keras(entrant: str, steps: int, after_step: Callable[[], object]) -> None:
    """The same by ``fit``."""
    import keras
    import tensorflow as tf

    from benchmarks.race.keras_models import HorovodModel
    from benchmarks.real_size.keras_model import sleeping_resnet

    layers = sleeping_resnet(given.compute, hvd.rank(), given.width)
    model = (HorovodModel if library == "horovod" else keras.Model)(*layers)
    optimizer = keras.optimizers.SGD(0.1, 0.9)
    callbacks = [keras.callbacks.LambdaCallback(on_train_batch_end=lambda *_, **__: after_step())]
    if entrant == HOROVOD:
        model.compression = "fp16"
    elif entrant in OURS:
        optimizer = hvd.DistributedOptimizer(optimizer, **OURS[entrant])
        callbacks.append(import_module("gossip_hvd.keras").callbacks.GossipCallback())
    model.compile(optimizer, "mse")
    optimizer.build(model.trainable_weights)  # Otherwise the step is traced twice.
    options = tf.data.Options()
    options.autotune.enabled = False
    data = tf.data.Dataset.from_tensors(([[0.0]], [[1.0]])).repeat().with_options(options)
    model.fit(data, steps_per_epoch=steps, shuffle=False, verbose=0, callbacks=callbacks)


def clock(warm_up: int, blocks: list[dict[str, float]]) -> Iterator[None]:
    """Is advanced after each step, and appends the mean seconds of a step in each block.

    The first step of a turn is not timed: it includes the pause, in which a delayed round arrives.
    """
    yield from [None] * (warm_up - 1)
    for _ in range(given.repeats):
        await_turn(given.turns, hvd.rank())
        yield
        began = time.perf_counter(), time.process_time()
        yield from [None] * given.steps
        step, cpu = np.subtract((time.perf_counter(), time.process_time()), began) / given.steps
        blocks.append({"step": step, "cpu": cpu})
    yield


if row.keras:
    threads = import_module("tensorflow").config.threading
    threads.set_intra_op_parallelism_threads(1)
    threads.set_inter_op_parallelism_threads(4)
hvd.init()
results: dict[str, list[dict[str, float]]] = {name: [] for name in given.entrants}
for name, timed in results.items():
    untimed = max(WARM_UP[name], row.warm_up)
    count = untimed + given.repeats * (1 + given.steps)
    (train_keras if row.keras else train_torch)(name, count, clock(untimed, timed).__next__)
(given.out / f"{hvd.rank()}.json").write_text(json.dumps(results))

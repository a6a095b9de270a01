"""One rank of ``benchmarks.real_size``: times the steps of some entrants, a block in each turn."""

from __future__ import annotations

import argparse
import json
import os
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
RANK, SIZE = (
    int(os.environ.get(f"OMPI_COMM_WORLD_{name}") or os.environ[f"PMI_{name}"])
    for name in ("RANK", "SIZE")
)
hvd: Any = None if row.ddp else import_module(f"{library}.{'tensorflow' if row.keras else 'torch'}")

AfterStep = Callable[[Any], bool]
"""Is given the optimizer, and returns whether the training goes on."""

MOST_STEPS = 400


def start_ddp() -> None:
    """Start as torchrun does; MPI only starts the ranks."""
    import_module("torch.distributed").init_process_group("gloo", rank=RANK, world_size=SIZE)
    if library == "gossip_hvd":
        import_module("gossip_hvd.anywhere.ddp.torchrun").start(None, None)


def as_ddp(entrant: str, model: Any, optimizer: Any) -> Any:
    """Return the model as a DDP script has it."""
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
    from torch.nn.parallel import DistributedDataParallel

    network = DistributedDataParallel(model)
    if entrant == HOROVOD:
        network.register_comm_hook(None, fp16_compress_hook)
    elif entrant in OURS:
        import_module("gossip_hvd.torch.ddp").attach(network, optimizer, **OURS[entrant])
    return network


def train_torch(entrant: str, after_step: AfterStep) -> None:
    """Train a new model."""
    import torch

    from benchmarks.real_size.model import SleepingResNet

    torch.set_num_threads(1)
    network = model = SleepingResNet(given.compute, RANK, given.width)
    optimizer: Any = torch.optim.SGD(model.parameters(), 0.1, 0.9, fused=True)
    if row.optimizer == "AdamW":
        optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    if row.ddp:
        network = as_ddp(entrant, model, optimizer)
    elif entrant != ALONE or row.ranks > 1:
        others = {HOROVOD: {"compression": hvd.Compression.fp16}, ALONE: INSIDE_THE_NODE}
        options = (OURS | others).get(entrant, {})
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    for _ in range(MOST_STEPS):
        optimizer.zero_grad()
        network().backward()
        optimizer.step()
        if not after_step(optimizer):
            break
    if entrant in OURS:
        optimizer.gossip.average_parameters()
        optimizer.gossip.close()


def train_keras(entrant: str, after_step: AfterStep) -> None:
    """The same by ``fit``."""
    import keras
    import tensorflow as tf

    from benchmarks.race.keras_models import HorovodModel
    from benchmarks.real_size.keras_model import sleeping_resnet

    layers = sleeping_resnet(given.compute, RANK, given.width)
    model = (HorovodModel if library == "horovod" else keras.Model)(*layers)
    optimizer = keras.optimizers.SGD(0.1, 0.9)

    def end_batch(*_: Any, **__: Any) -> None:
        model.stop_training = not after_step(model.optimizer)

    callbacks = [keras.callbacks.LambdaCallback(on_train_batch_end=end_batch)]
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
    model.fit(data, steps_per_epoch=MOST_STEPS, shuffle=False, verbose=0, callbacks=callbacks)


class Clock:
    """Is told of each step, and keeps the mean seconds of a step in each block.

    The first step of a turn is not timed: it includes the pause, in which a delayed round arrives.

    Attributes:
        blocks: for a job that chooses, each also has its choice, and the steps before the first.
    """

    def __init__(self, entrant: str) -> None:
        self.blocks: list[dict[str, Any]] = []
        self._warm_up = max(WARM_UP[entrant], row.warm_up)
        self._chooses = "auto" in OURS.get(entrant, {}).values()
        self._optimizer: Any = None
        self._steps = self._count_steps()

    def after_step(self, optimizer: Any) -> bool:
        """Return whether another step is needed."""
        self._optimizer = optimizer
        if not (goes_on := next(self._steps, False)):
            self._optimizer = None
        return goes_on

    def _count_steps(self) -> Iterator[bool]:
        steps, began = 1, time.perf_counter()
        while steps < self._warm_up or (self._chooses and not self._optimizer.gossip.choice):
            steps += 1
            yield True
        start = {"first_steps": steps - 1, "first_seconds": time.perf_counter() - began}
        for _ in range(given.repeats):
            await_turn(given.turns, RANK)
            yield True
            before = time.perf_counter(), time.process_time()
            yield from [True] * given.steps
            step, cpu = (
                np.subtract((time.perf_counter(), time.process_time()), before) / given.steps
            )
            choice = {"choice": self._optimizer.gossip.choice.exchange} if self._chooses else {}
            self.blocks.append({"step": step, "cpu": cpu, **choice, **(start if choice else {})})


if row.keras:
    threads = import_module("tensorflow").config.threading
    threads.set_intra_op_parallelism_threads(1)
    threads.set_inter_op_parallelism_threads(4)
if row.ddp:
    start_ddp()
else:
    hvd.init()
results = {}
for name in given.entrants:
    clock = Clock(name)
    (train_keras if row.keras else train_torch)(name, clock.after_step)
    results[name] = clock.blocks
(given.out / f"{RANK}.json").write_text(json.dumps(results))
if row.ddp and library == "gossip_hvd":
    import_module("gossip_hvd.torch.ddp").shutdown()

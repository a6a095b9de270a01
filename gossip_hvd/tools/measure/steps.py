"""Measures steps of a method on the real engine; computation is sleep, weights are zeros."""

from __future__ import annotations

import time
from collections.abc import Sequence

import numpy as np

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.auto.step_times.step_time import FORWARD, LAYERS
from gossip_hvd.buffer.layout import Chunk, Field, Layout
from gossip_hvd.buffer.memory import Bytes, Memory, PlainMemory
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.progress import ThreadProgress, drive
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.methods import Method
from gossip_hvd.methods.plan import BACKWARD, GRADIENTS, WEIGHTS
from gossip_hvd.tools.measure.team import Team

FIRST = 2
"""Steps that are not counted."""


def measure_step(
    team: Team,
    method: Method,
    layout: Layout,
    compute: float,
    options: EngineOptions,
    steps: int,
) -> float:
    """Mean seconds of a step, over all ranks; every rank calls it and has the same result.

    Args:
        team: all ranks.
        method: how the nodes train together.
        layout: the model's tensors and segments.
        compute: seconds of a local step, asleep.
        options: timing, wire dtype and size of messages.
        steps: how many are counted.
    """
    if options.timing == BACKWARD:
        layout = _in_layers(layout)
    engine = _engine(team, method, layout, options)
    for _ in range(FIRST):
        _step(engine, compute)
    team.world.barrier("the first steps")
    begin = time.perf_counter()
    for _ in range(steps):
        _step(engine, compute)
    seconds = np.array([(time.perf_counter() - begin) / steps / team.world.size])
    drive(engine.drain())
    engine.close()
    team.world.reduce(seconds, "SUM", "the time of a step")
    return float(seconds[0])


def _in_layers(layout: Layout) -> Layout:
    """The same model as ``LAYERS`` tensors, whose gradients are ready one after the other."""
    first, size = layout.fields[0], -(-sum(field.size for field in layout.fields) // LAYERS)
    fields = [Field(f"layer{i}", first.dtype, size, first.itemsize) for i in range(LAYERS)]
    return Layout.equal(fields, len(layout.segments))


class _Zeros:
    """What backward knows of a model that stays zero; see ``engine.flights.backward.Source``."""

    intact = True

    def __init__(self, memory: Memory) -> None:
        self._memory = memory

    def is_averaged(self, field: int) -> bool:
        return True

    def accepts(self, field: int) -> bool:
        return True

    def read(self, chunk: Chunk, out: Bytes) -> None:
        out[...] = 0

    def gradients(self, chunks: Sequence[Chunk]) -> Memory:
        return self._memory


def _engine(team: Team, method: Method, layout: Layout, options: EngineOptions) -> Engine:
    slots = dict.fromkeys((WEIGHTS, GRADIENTS, *method.writes, *method.reads))
    ctx = RankContext(
        team.cluster,
        team.world.rank,
        layout,
        team.wire,
        PlainMemory((slot, np.zeros(layout.nbytes, np.uint8)) for slot in slots),
        wire_dtype=options.wire_dtype,
        largest=options.largest,
        asking=options.traffic(),
        sending=options.traffic(),
    )
    progress = None if options.timing in ("atc", "blocking") else ThreadProgress()
    return Engine(ctx, method, seed=options.seed, timing=options.timing, progress=progress)


def _step(engine: Engine, compute: float) -> None:
    """One training step: the computation, then whatever the method exchanges."""
    if engine.backward:
        fields, source = range(len(engine.layout.fields)), _Zeros(engine.memory)
        time.sleep(compute * FORWARD)
        for field in reversed(fields):
            time.sleep(compute * (1 - FORWARD) / len(fields))
            engine.ready([field], source)
        engine.end_of_backward()
    else:
        time.sleep(compute)
    engine.learn(0.1)
    engine.loss = 1.0
    drive(engine.reduced() or iter(()))
    engine.before_step()
    drive(engine.after_step())

"""The rounds that a method plans late in training, and the bytes that a node sends in them."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from itertools import count, islice

import numpy as np

from gossip_hvd.buffer.layout import ALIGN, Chunk
from gossip_hvd.engine.arithmetic.chunks import codec_of, mean_codec
from gossip_hvd.methods.contract import Context, Method
from gossip_hvd.methods.plan import Round, Stage
from gossip_hvd.tools.costs.job import Job

LATE = math.lcm(*range(1, 19), 50, 64)
"""A round in which first phases are over, and the usual periods begin anew."""

LONGEST = 100
"""The longest period, in rounds, that is looked for."""

REPORTED = Context(rate=0.1, loss=1.0)
"""What every node reports in every round: the loss and the learning rate stay as they are."""


def rounds_of(method: Method, nodes: int, segments: int) -> tuple[Round, ...]:
    """Return node 0's rounds of one period, after which the method sends the same amounts again."""
    try:
        return _known_period(method, nodes, segments)
    except TypeError:  # A user's method has an option that cannot be hashed.
        return _period(method, nodes, segments)


def bytes_sent(stage: Stage, job: Job, wire_dtype: str | None) -> float:
    """Return the bytes that a node sends in a stage; ``wire_dtype`` rounds only those of gossip."""
    field = job.layout.fields[0]
    chunk = Chunk(0, 0, 0, ALIGN, field.dtype)
    if stage.rule == "mix":
        slots = Counter(transfer.slot for transfer in stage.sends).items()
        width = sum(n * codec_of(wire_dtype, slot, chunk).bytes_per_value for slot, n in slots)
    else:
        codec = mean_codec(stage.codec_name, [chunk], None)
        width = len(stage.sends) * (codec.bytes_per_value if codec else field.itemsize)
    units = len(job.layout.segments) if stage.grid == "segments" else job.nodes * (stage.turns or 1)
    return width * job.weights / units


def _period(method: Method, nodes: int, segments: int) -> tuple[Round, ...]:
    """The period is sought on four nodes, since it does not depend on their number."""
    found = [_amounts(plan) for plan in islice(_planned(method, 4, segments), 2 * LONGEST)]
    period = next((p for p in range(1, LONGEST + 1) if found[p:] == found[:-p]), 2 * LONGEST)
    return tuple(islice(_planned(method, nodes, segments), period))


_known_period = lru_cache(maxsize=64)(_period)


def _planned(method: Method, nodes: int, segments: int) -> Iterator[Round]:
    """Yield node 0's rounds from round ``LATE`` on."""
    state = method.start(nodes, segments, 0)
    for number in count(LATE):
        state = method.observe(state, number, REPORTED)
        plan = method.plan(state, number, 0)
        yield plan
        note = np.asarray(method.note(state, number, REPORTED), np.float64)
        peers = {t.peer for stage in plan.stages for t in stage.receives} if note.size else ()
        state = method.finish(state, plan, note, dict.fromkeys(peers, note))


def _amounts(plan: Round) -> tuple[tuple[str, int], ...]:
    """Return the rule of each stage, and how many parts of the model it sends."""
    return tuple((s.rule, len({(t.slot, t.unit) for t in s.sends})) for s in plan.stages)

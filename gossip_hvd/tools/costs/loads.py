"""What a node sends and receives in a stage of a round, counted from the method's plan."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from operator import attrgetter

from gossip_hvd.buffer.layout import ALIGN
from gossip_hvd.compression.codec import CODECS, Codec
from gossip_hvd.methods.plan import GRADIENTS, MOMENTUM, VARIANCE, WEIGHTS, Stage
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.wires import mean_bytes, wire_bytes


@dataclass(frozen=True, slots=True)
class Load:
    """What one node moves in one stage.

    Attributes:
        sent: bytes, in the model's own dtype.
        received: bytes, likewise.
        touched: bytes of all values that it sends or receives, each counted once.
        cells: in how many pieces these are mixed; each rank of the node has an equal part.
        messages: how many it sends; each rank sends an equal part.
        sources: from how many nodes it receives.
        exact: whether it belongs to a mean of all nodes, which ``wire_dtype`` does not round.
        weights: the part of these bytes that are weights, and no other slot, from 0 to 1.
        history: the part that is an optimizer's history.
        codec: that of a sparse sum, or the name of that of a quantized mean.
    """

    sent: int
    received: int
    touched: int
    cells: int
    messages: int
    sources: int
    exact: bool
    weights: float = 1.0
    history: float = 0.0
    codec: str | Codec | None = None

    @property
    def bits(self) -> int | None:
        """Of each value, if the mean is a quantized one."""
        return CODECS[self.codec].bits if isinstance(self.codec, str) else None

    @property
    def sparse(self) -> bool:
        """Whether it belongs to a sparse sum."""
        return isinstance(self.codec, Codec) and self.codec.sparse

    def on_wire(self, nbytes: float, job: Job, wire_dtype: str | None) -> float:
        """The bytes that ``nbytes`` of this stage take on the wire."""
        if self.exact or wire_dtype is None:
            return mean_bytes(nbytes, job.dtype, job.itemsize, self.codec)
        rest = 1 - self.weights - self.history
        parts = {WEIGHTS: self.weights, MOMENTUM: self.history, GRADIENTS: rest}
        return sum(
            wire_bytes(part * nbytes, job.dtype, job.itemsize, wire_dtype, slot)
            for slot, part in parts.items()
        )


def load_of(stage: Stage, job: Job) -> Load:
    """What one node moves in a stage.

    Args:
        stage: this node's part of the plan.
        job: gives the sizes of segments.

    Example:
        >>> from gossip_hvd.costs import Job
        >>> from gossip_hvd.tools.costs.loads import load_of
        >>> from gossip_hvd.methods import Crossover
        >>> method, job = Crossover(), Job.of(nodes=8, ranks=2, nbytes=64_000_000, compute=0.1)
        >>> plan = method.plan(method.start(8, 16, seed=0), number=0, me=0)
        >>> load_of(plan.stages[0], job).sent
        64000000
    """
    return loads_of(stage)(job)


def loads_of(stage: Stage) -> Callable[[Job], Load]:
    """``load_of`` for any job; the transfers, of which there may be many, are counted once."""
    if stage.grid != "segments":
        return partial(_load_of_parts, stage)
    place = attrgetter("slot", "unit")
    sent = Counter(map(place, stage.sends))
    received = sent if stage.receives is stage.sends else Counter(map(place, stage.receives))
    units, sources = sent.keys() | received.keys(), len({t.peer for t in stage.receives})

    def load(job: Job) -> Load:
        return Load(
            sum(count * job.segments[unit][0] for (_, unit), count in sent.items()),
            sum(count * job.segments[unit][0] for (_, unit), count in received.items()),
            sum(job.segments[unit][0] for _, unit in units),
            sum(job.segments[unit][1] for _, unit in units),
            sum(count * job.segments[unit][1] for (_, unit), count in sent.items()),
            sources,
            exact=stage.rule != "mix",
            weights=sum(slot == WEIGHTS for slot, _ in units) / max(1, len(units)),
            history=sum(slot in (MOMENTUM, VARIANCE) for slot, _ in units) / max(1, len(units)),
        )

    return load


def _load_of_parts(stage: Stage, job: Job) -> Load:
    """As many equal parts as there are nodes; each rank holds a piece of every part."""
    whole = job.layout.nbytes // (stage.turns or 1)
    part = whole / job.nodes
    pieces = min(job.ranks, math.ceil(part / ALIGN))
    sent, received = (round(len(some) * part) for some in (stage.sends, stage.receives))
    cells, messages = pieces * job.nodes, pieces * len(stage.sends)
    sources = len({t.peer for t in stage.receives})
    return Load(sent, received, whole, cells, messages, sources, True, codec=stage.codec_name)

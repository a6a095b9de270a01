"""What a model on GPUs adds: copies over PCIe, and pinned memory.

The bytes are counted from the code, and were not compared with times on a GPU. Arithmetic on the
card counts as free.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from gossip_hvd.auto.step_times.pace import Beat
from gossip_hvd.engine.arithmetic.device_stage import runs_on_device
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.loads import Load
from gossip_hvd.tools.costs.wires import is_encoded


def on_card(method: Method, job: Job) -> bool:
    """Whether cells go from a card to the wire, and the host has no copy of the model."""
    return job.pcie is not None and runs_on_device(method)


def offloading_seconds(job: Job, turns: int = 5) -> float:
    """Seconds that a step of the sparse recipe waits for copies if its arrays stay on the host.

    The lead crosses PCIe four times. The part of θ and the residual that has its turn, one of
    ``turns``, crosses it three times.
    """
    assert job.pcie is not None
    return (4 + 6 / (turns * job.ranks)) * job.layout.nbytes / job.pcie


def pinned(nbytes: float) -> int:
    """Bytes that PyTorch pins for a block: the next power of two."""
    return 1 << (math.ceil(nbytes) - 1).bit_length() if nbytes else 0


def mirror(method: Method, job: Job) -> int:
    """Bytes of the host's copy of a model on a GPU, for a method that mixes on the host."""
    slots = 0 if job.pcie is None else len({WEIGHTS, *method.writes, *method.reads})
    return slots * sum(pinned(field.nbytes) for field in job.layout.fields)


def with_copies(
    beat: Beat,
    loads: Sequence[Load],
    method: Method,
    job: Job,
    wire_dtype: str | None,
) -> Beat:
    """A round with its copies between card and host; arguments as for ``beat_of``."""
    assert job.pcie is not None
    if on_card(method, job):
        # A rank's shard is copied while the link works; its siblings get it from GPU to GPU.
        beside = sum(_copied(load, job, wire_dtype, late=beat.hidden) for load in loads) / job.ranks
        waited = 0.0
    else:
        # Whole slots are copied out and back for the round, and for each hook.
        passes = 1 + len({*method.hooks} - {"begin"})
        slots = 2 * len(method.writes) + len(method.reads)
        beside, waited = 0.0, passes * slots * job.layout.nbytes
    seconds, waited = max(beat.seconds, beside / job.pcie), waited / job.pcie
    if beat.hidden:
        return replace(beat, seconds=seconds, merging=beat.merging + waited)
    return replace(beat, seconds=seconds + waited)


def _copied(load: Load, job: Job, wire_dtype: str | None, *, late: bool) -> float:
    """Return a node's bytes in both directions, which share a stream."""
    if load.sparse:
        return load.on_wire(load.touched, job, None)
    if load.exact:
        return load.sent + load.received
    down, up = (load.on_wire(nbytes, job, wire_dtype) for nbytes in (load.touched, load.received))
    if is_encoded(wire_dtype):
        return down + up  # The GPU encodes, and keeps what it has sent.
    if late or wire_dtype is not None:
        up += down  # what was sent comes back, to be subtracted
    return down + up

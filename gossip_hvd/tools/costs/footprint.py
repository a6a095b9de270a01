"""The memory that a rank needs for gossip, beside weights, gradients and the optimizer's state."""

from __future__ import annotations

from collections.abc import Sequence

from gossip_hvd.buffer.mixing import accumulator, dtype_of
from gossip_hvd.methods.contract import Method
from gossip_hvd.tools.costs.cards import mirror, on_card, pinned
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.loads import Load
from gossip_hvd.tools.costs.wires import is_encoded


def memory(
    method: Method,
    stages: Sequence[Load],
    job: Job,
    *,
    late: bool,
    wire_dtype: str | None,
    early: bool = False,
) -> float:
    """Bytes that a rank keeps for exchanges and for the method's own arrays.

    Each rank carries its share of the model. It receives into memory of its own, from every peer.
    What it sends is copied if it is rounded, or if it travels during the next step. Beside integers
    it keeps the float32 numbers that its peers read from them. What a late round will change is
    computed before the merge, in the memory of the received values if these are wide enough. With
    GPUs this is the memory of the host; see ``cards``.

    Args:
        method: names its arrays.
        stages: what a node moves in any stage of any round.
        job: gives the model and the ranks of a node.
        late: whether rounds run during the next step.
        wire_dtype: the dtype to which values are rounded on the wire, or None.
        early: whether rounds start during backward. Gossip then sends a prediction, which takes the
            place of a delayed round's snapshot; an all-reduce keeps the messages of both its
            stages. Beside a GPU it may copy its shard instead, and in a site it copies all shards.
    """
    staged = early and method.needs.replicated
    late = late or (early and not staged)
    rounded = wire_dtype is not None
    wide = accumulator(dtype_of(job.dtype)).itemsize / job.itemsize
    card = on_card(method, job)
    change = wide if late and method.linear and not card and (rounded or wide > 1) else 0.0
    received = [
        load.on_wire(load.received, job, wire_dtype) + (not load.exact) * change * load.touched
        for load in stages
    ]
    kept = 4 / job.itemsize if is_encoded(wire_dtype) else 0.0
    if method.needs.replicated and method.needs.quantized and job.nodes > 1:
        # Every rank has the means of the whole model, and the terms of the parts that it averages.
        blocks = received[0] / job.ranks, received[1] * job.nodes / (job.nodes - 1)
        return float(sum(map(pinned, blocks))) if card else sum(blocks) + mirror(method, job)
    copies = [
        load.on_wire(load.sent, job, None)
        if load.exact
        else load.on_wire(load.touched, job, wire_dtype) + kept * load.touched
        for load in stages
        if card or load.bits or (not load.exact and (late or rounded))
    ]
    copied = staged * (job.ranks if max(job.sites, default=1) > 1 else int(bool(card)))
    arrays = (len(method.arrays) + copied) / job.ranks + len(method.replicas)
    blocks = max(received, default=0.0), max(copies, default=0.0)
    if staged and not copied:
        blocks = sum(received[:2]), sum(copies[:2])
    if card:
        rounds = float(sum(pinned(block / job.ranks) for block in blocks))
    else:
        rounds = sum(blocks) / job.ranks + mirror(method, job)
    return rounds + arrays * job.layout.nbytes

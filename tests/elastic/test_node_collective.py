"""All ranks of a node begin the same broadcasts between their GPUs, whenever another is lost."""

from __future__ import annotations

from collections import Counter, defaultdict

import losses_training
import numpy as np
import pytest
from repeats import repeats
from rows import ROWS, Row

from gossip_hvd.engine.flights import flight
from gossip_hvd.engine.flights.gather import DeviceGather, Gather
from gossip_hvd.engine.weights import merge
from gossip_hvd.methods import Sparse
from gossip_hvd.topology.nodes import Cluster

CASES = [("crossover", "backward"), ("gossip", "awc"), ("allreduce", "atc"), ("sparse", "awc")]


class Collective:
    """The ``broadcast`` of one rank's device. As in NCCL, calls match by their order alone."""

    def __init__(self, ctx, calls):
        self._ctx, self._calls = ctx, calls

    def broadcast(self, slot, chunks, root, number, *, sends, keeps):
        ctx = self._ctx
        node, memory = ctx.cluster.nodes[ctx.node], ctx.values.memory[slot]
        index = len(self._calls[ctx.rank])
        self._calls[ctx.rank].append(((slot, chunks, root, number), memory.copy()))

        def poll():
            if any(len(self._calls[rank]) <= index for rank in node):
                return False
            call, values = self._calls[node[root]][index]
            assert call == (slot, chunks, root, number)
            for chunk in chunks if keeps and not sends else ():
                memory[chunk.start : chunk.stop] = values[chunk.start : chunk.stop]
            return True

        return poll


def train(name, timing, seed, calls):
    """Lose two of four nodes with three ranks each, and let one join."""
    calls.clear()
    job = losses_training.Training(seed, Cluster.grouped(12, 3), name, timing)
    first = job.draw.randrange(150)
    losses = {first: 0, first + job.draw.randrange(1, 100): 6}
    while job.now <= max(losses) or not job.finished:
        for rank in job.node_of(losses[job.now]) if job.now in losses else ():
            job.end(rank)
        if job.now == 60 and seed % 3 == 0:
            job.start_node()
        # A stopped rank votes late, or learns late that its siblings have voted.
        job.stopped.setdefault(job.draw.randrange(12), job.now + job.draw.randrange(30))
        job.stopped = {rank: until for rank, until in job.stopped.items() if until > job.now}
        job.run_turn()
        assert job.now < 6000, f"no end, seed {seed}: {losses_training.state_of(job)}"
    assert len(job.living) >= 6
    for rank in job.living:
        assert len(calls[rank]) == len(calls[job.node_of(rank)[0]])
    weights = [job.memories[rank]["weights"] for rank in job.living]
    assert all(np.array_equal(weights[0], other) for other in weights)


@pytest.fixture
def calls(monkeypatch):
    found = defaultdict(list)

    def gather_for(ctx, round_, sequence, *, discards=False):
        if not ctx.siblings:
            return Gather(ctx, round_, sequence, discards=discards)
        return DeviceGather(ctx, round_, sequence, Collective(ctx, found), discards=discards)

    for module in (flight, merge):
        monkeypatch.setattr(module, "gather_for", gather_for)
    return found


@pytest.mark.release
@pytest.mark.slow
def test_broadcasts_are_begun_by_all_ranks_of_a_node_or_by_none(calls, monkeypatch):
    finish, dropped = DeviceGather._finish_broadcasts, Counter()

    def counted(gather):
        yield from finish(gather)
        dropped["abandoned" if gather._unsent else "completed"] += 1

    monkeypatch.setattr(DeviceGather, "_finish_broadcasts", counted)
    sparse = Row(Sparse(compression_ratio=20, gain=1.0), ROWS["diloco"].dense)
    monkeypatch.setitem(ROWS, "sparse", sparse)
    for seed in range(repeats(32)):
        train(*CASES[seed % len(CASES)], seed, calls)
    assert dropped["abandoned"]
    assert dropped["completed"]

"""Sums and means of a fault-tolerant job with sites: one copy on an uplink, all ranks alike."""

from __future__ import annotations

from collections import Counter, defaultdict, deque

import numpy as np
import pytest
from losses import Job
from repeats import repeats
from test_relayed_broadcast import CLUSTER, CountedPost

from gossip_hvd.anywhere.elastic.operations import LastingOperations
from gossip_hvd.errors import OperationError
from gossip_hvd.methods.contract import Arrival, State
from gossip_hvd.methods.mean_of_trained import MeanOfTrained
from gossip_hvd.methods.plan import WEIGHTS, Stage

SIZE = 9 * 4096
ONE = np.arange(SIZE, dtype=np.float32) % 7


def run(seed, kind="allreduce", *, lost_in_turn=None, joined=(), shorter=None, **details):
    """Returns the bytes that each site has got from others, and the handles of living ranks."""
    job, in_flight, received = Job(seed, CLUSTER), defaultdict(deque), Counter()
    operations, handles = {}, {}
    for rank, member in job.members.items():
        post = CountedPost(rank, job, in_flight)
        post.received, operations[rank] = received, LastingOperations(post, member, has_sites=True)
        data = (ONE * 2**rank)[: 9 if rank == shorter else SIZE]
        if rank in joined:
            operations[rank]._begin_to_join()
        else:
            handles[rank] = operations[rank].submit(kind, "x", [data], [data.shape], **details)
    for turn in range(3000):
        for rank in CLUSTER.nodes[2] if turn == lost_in_turn else ():
            job.end(rank)
            for (sender, _), waiting in in_flight.items():  # Some of its messages never arrive.
                while sender == rank and waiting and job.draw.random() < 0.5:
                    waiting.pop()
        job.run_turn()
        for rank in job.living:
            operations[rank].poll()
        living = {rank: one for rank, one in handles.items() if rank in job.living}
        if all(one.done for one in living.values()):
            assert shorter or not any(operations[rank]._contributions.sums for rank in living)
            return received, living
    raise AssertionError(f"seed {seed}: the operation has not ended")


@pytest.mark.parametrize(
    ("details", "factor"),
    [
        ({"op": "sum"}, 511),
        ({"op": "average", "prescale": 9.0, "postscale": 0.5}, 255.5),
        ({"op": "max"}, 256),
        ({"op": "sum", "joined": (0, 3, 4, 5)}, 511 - 1 - 8 - 16 - 32),
    ],
)
def test_a_site_gets_one_copy_from_each_other_one(details, factor):
    received, handles = run(0, **details)
    assert max(received.values()) < 2.1 * ONE.nbytes
    for handle in handles.values():
        np.testing.assert_allclose(handle.wait()[0], factor * ONE, rtol=1e-6)


def test_reducescatter_gives_each_rank_its_rows():
    received, handles = run(1, "reducescatter", op="sum")
    assert max(received.values()) < 2.1 * ONE.nbytes
    assert np.array_equal(np.concatenate([one.wait()[0] for one in handles.values()]), 511 * ONE)


def test_allgather_reaches_each_site_once():
    received, handles = run(2, "allgather")
    assert max(received.values()) < 6.1 * ONE.nbytes
    expected = np.concatenate([ONE * 2**rank for rank in range(9)])
    assert all(np.array_equal(one.wait()[0], expected) for one in handles.values())


def test_all_count_a_lost_site_or_none_does():
    for seed in range(repeats(12)):
        _, handles = run(seed, op="sum", lost_in_turn=3 * seed % 36)
        results = {one.wait()[0].tobytes() for one in handles.values()}
        assert results in ({(63 * ONE).tobytes()}, {(511 * ONE).tobytes()})


def test_shapes_that_differ_fail_on_every_rank():
    for handle in run(3, op="sum", shorter=4)[1].values():
        with pytest.raises(OperationError, match="Mismatched allreduce tensor shapes"):
            handle.wait()


@pytest.mark.parametrize(("trained", "expected"), [((1, 1, 1), 2.3), ((1, 0, 1), 17 / 7)])
def test_the_mean_after_a_change_counts_sites_by_their_ranks(trained, expected):
    stage = Stage((), (), "parts", "mean", shares=(0.2, 0.3, 0.5))
    own, *received = (np.full(2, value) for value in (1.0, 2.0, 3.0))
    notes = dict(enumerate(np.array(trained, float)[:, None]))
    arrival = Arrival(stage, WEIGHTS, 0, (1, 2), (), own, received, notes, notes[0])
    MeanOfTrained().apply(State(3, 1, 0), arrival, {WEIGHTS: own})
    np.testing.assert_allclose(own, expected)

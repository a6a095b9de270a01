"""A large broadcast of a fault-tolerant job reaches each other node once."""

from __future__ import annotations

from collections import Counter, defaultdict, deque

import numpy as np
from losses import Job, SimulatedPost
from repeats import repeats

from gossip_hvd.anywhere.elastic.operations import RELAYED_FROM, LastingOperations
from gossip_hvd.topology.nodes import Cluster

CLUSTER, ROOT = Cluster.grouped(9, 3), 1
VALUES = (np.arange(RELAYED_FROM) % 251).astype(np.uint8)


class CountedPost(SimulatedPost):
    def send(self, peer, message):
        if CLUSTER.node_of(peer) != CLUSTER.node_of(self.rank):
            self.received[CLUSTER.node_of(peer)] += len(message)
        super().send(peer, message)


def broadcast(seed, lost_in_turn=None):
    """Returns the bytes that each node has got from others, and the arrays of living ranks."""
    job, in_flight, received = Job(seed, CLUSTER), defaultdict(deque), Counter()
    operations, arrays, handles = {}, {}, {}
    for rank, member in job.members.items():
        post = CountedPost(rank, job, in_flight)
        post.received, operations[rank] = received, LastingOperations(post, member)
        data = arrays[rank] = VALUES * (rank == ROOT)
        how = [data], [data.shape], [data]
        handles[rank] = operations[rank].submit("broadcast", "weights", *how, root=ROOT)
    for turn in range(3000):
        if turn == lost_in_turn:
            for rank in CLUSTER.nodes[2]:
                job.end(rank)
        job.run_turn()
        for rank in job.living:
            operations[rank].poll()
        if all(handles[rank].done for rank in job.living):
            return received, [arrays[rank] for rank in job.living]
    raise AssertionError(f"seed {seed}: the broadcast has not ended")


def test_each_other_node_receives_one_copy():
    received, arrays = broadcast(0)
    assert [round(received[node] / VALUES.nbytes, 1) for node in range(3)] == [0, 1, 1]
    assert len(arrays) == 9
    assert all(np.array_equal(one, VALUES) for one in arrays)


def test_the_others_get_it_if_a_node_is_lost_meanwhile():
    for seed in range(repeats(6)):
        _, arrays = broadcast(seed, lost_in_turn=seed % 6)
        assert len(arrays) >= 6
        assert all(np.array_equal(one, VALUES) for one in arrays)

"""The wire over MPI: wrong lengths and tags are refused, and a job may choose its width."""

from __future__ import annotations

import time

import numpy as np
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from slow_link import slow_link

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError, PeerLostError
from gossip_hvd.job import session
from gossip_hvd.transport.mpi import MpiWire


def exchanged(rank: Rank, sent: int, due: int) -> None:
    """Send ``sent`` bytes from rank 0 to rank 1, which expects ``due`` bytes."""
    wire: MpiWire = session.current().world.wire()
    data = np.arange(sent if rank.rank == 0 else due, dtype=np.uint8)
    verb = wire.send if rank.rank == 0 else wire.receive
    handles = [verb(1 - rank.rank, 7, data)]
    until = time.monotonic() + 30
    while not wire.test(handles):
        assert time.monotonic() < until
    assert not wire._due


@on_ranks([Job(2)])
def test_a_message_of_the_right_length_is_accepted(rank: Rank) -> None:
    exchanged(rank, 100, 100)
    rank.settle()


@on_ranks([Job(2)])
def test_a_short_message_is_refused_by_name(rank: Rank) -> None:
    if rank.rank == 0:
        exchanged(rank, 64, 100)
    else:
        with pytest.raises(
            PeerLostError, match=r"expected 100 bytes from rank 0 \(tag 7\) and got 64"
        ):
            exchanged(rank, 64, 100)
    rank.settle()


@on_ranks([Job(2)])
def test_a_long_message_is_refused(rank: Rank) -> None:
    if rank.rank == 0:
        exchanged(rank, 100, 64)
    else:
        with pytest.raises(PeerLostError, match="rank 1: MPI reports a failed transfer"):
            exchanged(rank, 100, 64)
    rank.settle()


@on_ranks([Job(2)])
def test_a_tag_that_mpi_cannot_hold_is_refused(rank: Rank) -> None:
    wire = session.current().world.wire()
    wire._largest_tag = 1000
    with pytest.raises(ConfigError, match="tags end at 1000, and the model needs tag 1001"):
        wire.send(1 - rank.rank, 1001, np.zeros(1, np.uint8))
    rank.settle()


@on_ranks([Job(2)])
def test_auto_changes_timing_and_wire_and_a_saved_state_keeps_them(rank: Rank) -> None:
    def made():
        weight = torch.nn.Parameter(torch.zeros(1 << 17))
        options = {"timing": "auto", "wire_dtype": "auto"}
        return weight, hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0), **options)

    def train(weight, optimizer, steps):
        for _ in range(steps):
            optimizer.zero_grad()
            (weight.sum() * rank.rank).backward()
            optimizer.step()

    (first, old), (second, new) = made(), made()
    with slow_link(1.0, 50.0):
        train(first, old, 10)
    saved = old.gossip.state_dict()
    assert saved["chosen"] == {"timing": "awc", "wire_dtype": "int4"}
    second.data.copy_(first)
    new.gossip.load_state_dict(saved)
    for weight, optimizer in ((first, old), (second, new)):
        train(weight, optimizer, 2)
        optimizer.gossip.drain()
    assert torch.equal(first, second)
    torch.testing.assert_close(hvd.allreduce(first.detach()), torch.full_like(first, -6.0))
    rank.settle()

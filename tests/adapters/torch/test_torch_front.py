"""``optimizer.gossip`` where ranks are not in step, or a call is refused."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd.errors import CheckpointError, ConfigError

pytestmark = pytest.mark.slow


def made(value: float, **options):
    weights = [torch.nn.Parameter(torch.full((4,), float(value))) for _ in "ab"]
    sgd = torch.optim.SGD(weights, lr=0.0)
    return weights, hvd.DistributedOptimizer(sgd, zip("ab", weights, strict=True), **options)


def step(weights, optimizer, *, skipped: bool = False) -> None:
    optimizer.zero_grad()
    sum(weights).sum().backward()
    if not skipped:
        optimizer.step()


@on_ranks([Job(2)])
def test_a_function_for_the_next_reduction_is_called_once_before_its_round(me: Rank) -> None:
    heard = []
    weights, optimizer = made(me.rank, timing="blocking")
    model = optimizer.gossip._model
    model.at_next_reduction["test"] = lambda model: heard.append(model.engine.number)
    step(weights, optimizer)
    step(weights, optimizer)
    assert (heard, model.engine.number) == ([0], 2)


@on_ranks([Job(2)])
def test_all_ranks_begin_at_the_same_round(me: Rank) -> None:
    _, optimizer = made(0)
    with pytest.raises(ConfigError, match=r"begin_at: .* rank 1 has 0, rank 0 has 7"):
        optimizer.gossip.begin_at(0 if me.rank else 7)
    assert optimizer.gossip.round == 0
    for number in (np.int64(5), hvd.broadcast(torch.tensor(7 + me.rank), 0)):
        optimizer.gossip.begin_at(number)
        assert optimizer.gossip.round == number


@on_ranks([Job(2)])
def test_a_refused_state_of_another_layout_changes_nothing(me: Rank) -> None:
    others, other = made(0, timing="awc", seed=99)
    others[1].requires_grad = False
    step(others, other)
    weights, optimizer = made(me.rank, timing="awc")
    step(weights, optimizer)
    weights[1].requires_grad = False
    with pytest.raises(CheckpointError, match="differs in its seed"):
        optimizer.gossip.load_state_dict(other.gossip.state_dict())
    for one in (other, optimizer):
        one.gossip.drain()
    assert weights[0].tolist() == [0.5] * 4


@on_ranks([Job(2)])
def test_a_node_that_has_skipped_a_step_lets_nobody_wait(me: Rank) -> None:
    (weights, optimizer), (_, other) = made(me.rank), made(me.rank)
    state = optimizer.gossip.state_dict()
    step(weights, optimizer, skipped=me.rank == 1)
    optimizer.gossip.load_state_dict(state)
    assert optimizer.gossip.round == 0
    step(weights, optimizer, skipped=me.rank == 1)
    assert other.gossip.consensus_distance() == pytest.approx(2**0.5)
    step(weights, optimizer, skipped=me.rank == 1)
    other.gossip.begin_at(3)
    assert (optimizer.gossip.round, other.gossip.round) == (2, 3)

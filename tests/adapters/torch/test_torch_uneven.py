"""Ranks without data follow the steps of their node, also with clipping and skipped steps."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest
import torch
from academic import assert_nodes_equal, batch, mlp, vector
from installed import needs
from rank import Rank
from ranks import BOTH_SCOPES, ONE_NODE, Job, on_ranks
from repeats import soak_only

import gossip_hvd.torch as hvd

pytestmark = pytest.mark.large_model

LENGTHS = ([3, 6, 4, 5, 1], [6, 3, 3, 5, 4], [0, 2, 5, 1, 5])
"""Each list has the number of training steps of every rank."""
OPTIONS: tuple[dict[str, Any], ...] = (
    {"timing": "awc", "staleness": 1},
    {"timing": "awc"},
    {"method": "sgp"},
    {"method": "slowmo", "period": 2},  # needs the learning rate
    {"method": "averaged_momentum"},  # sends the optimizer's state
    {"method": "averaged_momentum", "timing": "awc"},
    {"method": "gossip_aga", "warm_up": 2, "initial": 1},  # needs the loss
    {},
)
UNEVEN_NODES = [Job(5, "node", 3), *soak_only(Job(4, "node", 2)), Job(4, "world", 2), ONE_NODE[0]]


def trained(me: Rank, lengths: list[int], infinite: bool, **options: Any) -> Any:
    """Train with clipping, loss scaling and a schedule; if ``infinite``, nodes skip some steps."""
    model = mlp(torch.float32)
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    for step in range(lengths[me.rank]):
        # The round of a skipped step runs at different times for the two ways to clear gradients.
        (model if step % 2 else optimizer).zero_grad()
        x, y = batch(me.rank, step, torch.float32, 5, 3)
        loss = (model(x) - y).square().mean()
        if infinite and step in (1, 2, 4) and me.rank in (1, 2):
            loss = loss * float("inf")
        optimizer.gossip.report_loss(loss)
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.05)
        scaler.step(optimizer)
        scaler.update()
        schedule.step()
    hvd.join()
    return model, optimizer


@pytest.mark.release
@needs("torch", "2.3", "a GradScaler for the CPU")
@on_ranks(UNEVEN_NODES)
def test_ranks_without_data_take_the_steps_of_their_node(me: Rank) -> None:
    for number, options in enumerate(OPTIONS):
        lengths = LENGTHS[number % len(LENGTHS)]
        model, optimizer = trained(me, lengths, number % 2 == 0, **options)
        assert_nodes_equal(me, model)
        states = [s["momentum_buffer"] for s in optimizer.state.values()]
        states.append(torch.tensor(optimizer.param_groups[0]["lr"]))
        every = me.gather([state.clone() for state in states])
        for ranks in me.nodes:
            for rank in ranks:
                for mine, theirs in zip(every[rank], every[ranks[0]], strict=True):
                    assert torch.equal(mine, theirs), (options, rank)
        if len(me.nodes) > 1:
            assert set(me.gather(optimizer.gossip.round)) == {max(lengths[: me.size])}


@pytest.mark.release
@on_ranks(BOTH_SCOPES)
def test_a_rank_that_never_has_data_joins_again_at_once(me: Rank) -> None:
    """Its next request to join may arrive together with the end of the previous join."""
    model = mlp(torch.float32)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), method="crossover")
    for epoch in range(20):
        for _ in range(me.rank):
            optimizer.zero_grad()
            model(torch.ones(2, 5)).sum().backward()
            optimizer.step()
        hvd.join()
        assert optimizer.gossip.round == (me.size - 1) * (epoch + 1)
    assert_nodes_equal(me, model)


@needs("torch", "2.3", "a GradScaler for the CPU")
@on_ranks([Job(2, "auto", 2), Job(4, "auto", 2)])
def test_a_rank_without_data_changes_only_the_mean(me: Rank) -> None:
    """One of two ranks has data: the node's gradient is half of this rank's, and then clipped."""
    lengths = [4, 0, 4, 0]
    model, _ = trained(me, lengths, infinite=False, method="crossover", timing="blocking")
    replicas = [mlp(torch.float32) for _ in me.nodes]
    optimizers = [torch.optim.SGD(m.parameters(), lr=0.1, momentum=0.9) for m in replicas]
    for step in range(4):
        for node, (replica, optimizer) in enumerate(zip(replicas, optimizers, strict=True)):
            x, y = batch(2 * node, step, torch.float32, 5, 3)
            optimizer.zero_grad()
            (replica(x) - y).square().mean().div(2).backward()
            torch.nn.utils.clip_grad_norm_(replica.parameters(), 0.05)
            optimizer.param_groups[0]["lr"] = 0.1 * 0.8**step
            optimizer.step()
        with torch.no_grad():
            for every in zip(*(replica.parameters() for replica in replicas), strict=True):
                mean = torch.stack(list(every)).mean(0)
                for p in every:
                    p.copy_(mean)
    torch.testing.assert_close(vector(model), vector(replicas[0]), rtol=1e-5, atol=1e-6)


@on_ranks([Job(4, "node", 2), Job(4, "world", 2)])
def test_the_loss_is_the_mean_over_ranks_that_have_one(me: Rank) -> None:
    """Rank 1 reports no loss, and rank 2 has data for only one step."""
    model = mlp(torch.float32)
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.1)
    names = model.named_parameters()
    optimizer = hvd.DistributedOptimizer(optimizer, names, method="gossip_aga", initial=1)
    losses = []
    for step in range(1 if me.rank == 2 else 3):
        optimizer.zero_grad()
        if me.rank != 1:
            optimizer.gossip.report_loss(1.0 + me.rank + 10 * step)
        x, y = batch(me.rank, step, torch.float32, 5, 3)
        (model(x) - y).square().mean().backward()
        losses.append(optimizer.gossip._model.engine.loss)
        optimizer.step()
    hvd.join()
    second = [3.5, 14.0, 24.0]
    assert losses == ([1.0, 11.0, 21.0] if me.node == 0 else second[: len(losses)])
    assert optimizer.gossip._model.engine.loss == (21.0 if me.node == 0 else 24.0)


@needs("torch", "2.3", "a GradScaler for the CPU")
@on_ranks([Job(4, "auto", 2), Job(2, "auto", 1)])
def test_a_node_that_never_has_data_follows_an_adaptive_method(me: Rank) -> None:
    options = {"method": "gossip_aga", "initial": 2, "warm_up": 3}
    lengths = [5, 4, 0, 0] if me.size == 4 else [5, 0]
    model, optimizer = trained(me, lengths, infinite=False, **options)
    assert_nodes_equal(me, model)
    states = me.gather(optimizer.gossip._model.engine.state)
    assert all(state == states[0] for state in states)
    assert states[0].initial_loss > 0
    assert optimizer.gossip.round == 5


@pytest.mark.extended
@on_ranks([Job(2, "auto", 2), Job(3, "auto", 3), Job(4, "auto", 2)])
def test_a_rank_without_data_follows_two_optimizers_of_one_backward(me: Rank) -> None:
    """In any order, with a step left out, and after unfreezing: as if its loss were zero."""

    def train(lengths: list[int], joins: bool) -> torch.Tensor:
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(5, 4), torch.nn.Linear(4, 3))
        model[0].bias.requires_grad_(False)
        a, b = (hvd.DistributedOptimizer(torch.optim.SGD(m.parameters(), 0.1)) for m in model)
        model.requires_grad_(True)
        steps = [(a, b), (b,), (b, a), (a,), (a, b)]
        for step, optimizers in enumerate(steps[: lengths[me.rank] if joins else None]):
            (model if step == 2 else b).zero_grad()
            model[0].zero_grad()
            x, y = batch(me.rank, step, torch.float32, 5, 3)
            ((model(x) - y).square().mean() * (step < lengths[me.rank])).backward()
            for optimizer in optimizers:
                optimizer.step()
        hvd.join()
        return vector(model)

    for lengths in ([5, 0, 2, 5], [4, 5, 1, 5]):
        torch.testing.assert_close(train(lengths, True), train(lengths, False))


@pytest.mark.extended
@on_ranks([Job(2), Job(4, "auto", 2)])
def test_a_rank_joins_after_a_step_that_its_node_has_skipped(me: Rank) -> None:
    """The others wait for its round in their step, in ``zero_grad``, or after their backward."""

    def train(joins: bool, early: bool, skips: bool, timing: str) -> torch.Tensor:
        model = mlp(torch.float32)
        sgd = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), timing=timing)
        length = 4 if me.rank else 2
        for step in range(length if joins else 4):
            (sgd if early else model).zero_grad()
            x, y = batch(me.rank, step, torch.float32, 5, 3)
            ((model(x) - y).square().mean() * (step < length)).backward()
            if not (step == 1 and skips):
                sgd.step()
        hvd.join()
        return vector(model)

    for case in product((True, False), (True, me.node == 0), ("atc", "awc")):
        torch.testing.assert_close(train(True, *case), train(False, *case))

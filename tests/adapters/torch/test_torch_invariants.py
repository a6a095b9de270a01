"""Three invariants: final gradients, equal replicas at the start, equal ranks that average."""

from __future__ import annotations

import copy
import os
from unittest import mock

import pytest
import torch
from blocked import causes_of_blocking
from installed import needs
from rank import Rank
from ranks import Job, on_ranks
from torch import nn
from torch.utils.checkpoint import checkpoint
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.core.step.predicted_step import _square, host_norms

pytestmark = pytest.mark.large_model

ONE_NODE, TWO_NODES, UNEVEN = Job(2, "auto", 2), Job(2), Job(3, "auto", 2)
hooks = needs("torch", "2.1", "hooks that follow the accumulation")


def network(seed=0, dtype=torch.float32):
    torch.manual_seed(seed)
    layers = [nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 12), nn.Tanh(), nn.Linear(12, 4)]
    return nn.Sequential(*layers).to(dtype)


def loss_of(model, rank, step):
    drawn = torch.Generator().manual_seed(100 * step + rank)
    points = torch.randn(8, 6, generator=drawn).to(next(model.parameters()).dtype)
    return (model(points) - points[:, :4].sin()).square().mean()


def wrapped(model, kind=torch.optim.SGD, lr=0.1, **options):
    options = options if "recipe" in options else {"method": "crossover", **options}
    optimizer = kind(model.parameters(), lr=lr)
    return hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)


def train(me, model, optimizer, steps, between=lambda step: None):
    for step in range(steps):
        optimizer.zero_grad()
        loss_of(model, me.rank, step).backward()
        between(step)
        optimizer.step()


def flat(tensors):
    return torch.cat([tensor.detach().reshape(-1) for tensor in tensors])


# A gradient does not change while it is reduced --------------------------------------------------


class Recurrent(nn.Module):
    """Its block is large enough to be reduced by itself, while backward goes on."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.block = nn.Linear(6, 600), nn.Linear(600, 600, bias=False)
        self.last, self.uses, self.recomputes = nn.Linear(600, 4), 3, True

    def once(self, hidden):
        return self.block(hidden).tanh()

    def forward(self, points):
        hidden = self.first(points)
        for _ in range(self.uses):
            if self.recomputes:
                hidden = hidden + checkpoint(self.once, hidden, use_reentrant=True)
            else:
                hidden = hidden + self.once(hidden)
        return self.last(hidden)


def require_mean_gradients(me, model, optimizer, edit=lambda gradient: gradient):
    """Both ranks have the mean of their edited gradients after each backward."""
    for step in range(4):
        twins = [Recurrent(), Recurrent()]
        for rank, twin in enumerate(twins):
            twin.load_state_dict(model.state_dict())
            twin.uses, twin.recomputes = model.uses, False
            loss_of(twin, rank, step).backward()
        expected = sum(edit(flat(p.grad for p in twin.parameters())) for twin in twins) / 2
        optimizer.zero_grad()
        loss_of(model, me.rank, step).backward()
        found = flat(p.grad for p in model.parameters())
        torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-6)
        optimizer.step()


@pytest.mark.extended
@on_ranks([ONE_NODE, TWO_NODES])
def test_a_block_that_is_used_several_times_gets_its_whole_gradient(me: Rank) -> None:
    for options in ({}, {"sparse_as_dense": True}, {"groups": 1}):
        model = Recurrent()
        require_mean_gradients(me, model, wrapped(model, lr=1e-3, method="allreduce", **options))


@hooks
@on_ranks([ONE_NODE, TWO_NODES])
def test_a_later_hook_edits_this_ranks_gradient_before_it_is_reduced(me: Rank) -> None:
    def clamps(parameter):
        parameter.grad.data.clamp_(-0.01, 0.01)

    model = Recurrent()
    model.uses = 1
    optimizer = wrapped(model, lr=1e-3, method="allreduce")
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(clamps)
    require_mean_gradients(me, model, optimizer, lambda gradient: gradient.clamp(-0.01, 0.01))


@hooks
@on_ranks([ONE_NODE, TWO_NODES])
def test_a_gradient_whose_values_arrive_after_its_hook_is_awaited(me: Rank) -> None:
    """As under FSDP's CPU offload: no version counter shows the copy."""
    model, under_way = Recurrent(), []
    model.uses = 1

    def begins_copy(parameter):
        memory = parameter.grad.numpy()
        under_way.append((memory, memory.copy()))
        memory[...] = 0

    def ends_copies(_):
        while under_way:
            memory, values = under_way.pop()
            memory[...] = values

    for parameter in (model.block.weight, *model.last.parameters()):
        parameter.register_post_accumulate_grad_hook(begins_copy)
    model.first.weight.register_hook(ends_copies)
    require_mean_gradients(me, model, wrapped(model, lr=1e-3, method="allreduce"))


@pytest.mark.extended(except_rows="2x1-auto")
@on_ranks([ONE_NODE, TWO_NODES])
def test_a_gradient_that_changes_for_the_first_time_is_right_or_an_error(me: Rank) -> None:
    model = Recurrent()
    model.uses = 1
    optimizer = wrapped(model, lr=1e-3, method="allreduce")
    require_mean_gradients(me, model, optimizer)
    model.uses = 2
    if me.job == ONE_NODE:
        with pytest.raises(ConfigError, match=r"'block.weight' has changed .* use_reentrant=False"):
            require_mean_gradients(me, model, optimizer)
    require_mean_gradients(me, model, optimizer)


@on_ranks([ONE_NODE])
def test_gradients_that_are_parts_of_one_tensor_do_not_change_each_other(me: Rank) -> None:
    for dtype, to_none in ((torch.bfloat16, True), (torch.float32, False)):
        parts = nn.ParameterList(torch.zeros(600, 900, dtype=dtype) for _ in range(3))
        optimizer = wrapped(parts, lr=0.0)
        for _ in range(3):
            optimizer.zero_grad(set_to_none=to_none)
            (torch.cat([*parts]) * torch.full((1800, 900), 1.0 + me.rank)).sum().backward()
            assert all(bool((part.grad == 1.5).all()) for part in parts)
            optimizer.step()


# Replicas are equal when they first meet ---------------------------------------------------------


@pytest.mark.extended
@on_ranks([TWO_NODES, UNEVEN])
def test_a_broadcast_after_the_first_step_starts_from_the_roots_own_weights(me: Rank) -> None:
    for options in (
        {},
        {"timing": "delayed"},
        {"wire_dtype": "int8"},
        {"method": "gossipgrad"},
        {"method": "local_sgd", "period": 1},
        {"method": "diloco", "period": 2},
        {"method": "sgp"},
    ):
        model, alone = network(me.rank), network(0)
        optimizer = wrapped(model, torch.optim.SGD, **options)
        with warned(me):
            train(me, model, optimizer, 1)
            for own, parameter in zip(alone.parameters(), model.parameters(), strict=True):
                own.data -= 0.1 * hvd.broadcast(parameter.grad, 0)
            hvd.broadcast_parameters(model.state_dict(), 0)
            torch.testing.assert_close(flat(model.parameters()), flat(alone.parameters()))
            train(me, model, optimizer, 3)
            optimizer.gossip.drain()


@pytest.mark.extended
@on_ranks([TWO_NODES])
def test_the_first_iteration_may_have_any_number_of_reductions_and_no_step(me: Rank) -> None:
    for iteration in ("backward backward step", "backward step backward", "backward"):
        for options in ({}, {"timing": "delayed"}, {"method": "allreduce"}):
            model = network(me.rank)
            optimizer = wrapped(model, lr=0.0, **options)
            with warned(me):
                for call in iteration.split():
                    optimizer.step() if call == "step" else loss_of(model, me.rank, 0).backward()
                optimizer.zero_grad()
                optimizer.gossip.drain()
                hvd.broadcast_parameters(model.state_dict(), 0)
                torch.testing.assert_close(flat(model.parameters()), flat(network().parameters()))
                train(me, model, optimizer, 4)
                optimizer.gossip.drain()


@on_ranks([TWO_NODES])
def test_that_broadcast_changes_neither_equal_starts_nor_loaded_weights(me: Rank) -> None:
    for seed, loaded in ((0, None), (me.rank, network(7)), (me.rank, network(0))):
        model = network(seed)
        optimizer = wrapped(model)
        with warned(me):
            train(me, model, optimizer, 1)
            if loaded and me.rank == 0:
                model.load_state_dict(loaded.state_dict())
            expected = hvd.broadcast(flat(model.parameters()), 0)
            hvd.broadcast_parameters(model.state_dict(), 0)
            assert torch.equal(flat(model.parameters()), expected)
            train(me, model, optimizer, 2)


@pytest.mark.extended(except_rows="3x2-auto")
@on_ranks([TWO_NODES, UNEVEN])
def test_different_starting_weights_are_named(me: Rank) -> None:
    last, began = me.rank == me.size - 1, "began training with different weights"
    for trained_apart in (False, True):
        model = network(int(last))
        with warned(me, f"ranks 0 and {me.size - 1}", began, "broadcast_parameters"):
            train(me, model, wrapped(model), 3)
        if trained_apart:
            hvd.average_parameters(model)
    model = network()  # a common backbone, and a head of its own
    model[4] = network(me.rank)[4]
    with warned(me, began, "'4.weight'"):
        train(me, model, wrapped(model), 3)
    hvd.average_parameters(model)
    model = network(int(last))
    optimizer = wrapped(model)
    with warned(me, began):  # Only rank 0 can take the first round back.
        train(me, model, optimizer, 1)
        hvd.broadcast_parameters(model.state_dict(), me.size - 1)
        train(me, model, optimizer, 2)
    model, head = network(), network(int(last))[4]
    optimizer = torch.optim.SGD(model[:4].parameters(), lr=0.1)
    hvd.DistributedOptimizer(optimizer, model.named_parameters(), method="crossover")
    train(me, model, optimizer, 5)
    with warned(me, began, "'4.weight'"):  # a layer that begins to train later
        model[4].load_state_dict(head.state_dict())
        optimizer.add_param_group({"params": model[4].parameters()})
        train(me, model, optimizer, 1)


@on_ranks([TWO_NODES])
def test_replicas_that_may_differ_at_the_start_are_not_named(me: Rank) -> None:
    with warned(me):
        model = network()
        for _ in range(2):  # The second optimizer goes on with the replicas of the first.
            train(me, model, wrapped(model, method="local_sgd", period=9), 4)
        hvd.average_parameters(model)
        model = network(me.rank)
        optimizer = wrapped(model)
        optimizer.gossip.begin_at(50)
        train(me, model, optimizer, 3)
        model = network(me.rank)
        train(me, model, wrapped(model, method="none"), 3)
        with mock.patch.dict(os.environ, GOSSIP_HVD_CHECKS="off"):
            model = network(me.rank)
            train(me, model, wrapped(model), 3)


# Ranks that average their gradients keep equal weights -------------------------------------------

DRIFT = "average their gradients, and still have different weights"


@hooks
@on_ranks([ONE_NODE, UNEVEN, TWO_NODES])
def test_updates_in_a_hook_are_named(me: Rank) -> None:
    def updates(parameter):
        parameter.data.add_(parameter.grad, alpha=-0.05)
        parameter.grad = None

    model = network()
    optimizer = wrapped(model, method="allreduce" if me.job == TWO_NODES else "crossover")
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(updates)
    with warned(me, "ranks 0 and 1", DRIFT, "outside optimizer.step()"):
        train(me, model, optimizer, 4)


@pytest.mark.extended
@on_ranks([ONE_NODE, TWO_NODES, Job(2, "world")])
def test_ranks_that_drift_apart_are_named_whatever_the_cause(me: Rank) -> None:
    def noise(model, optimizer, step):
        model[2].weight.grad += torch.randn(12, 12, generator=torch.manual_seed(me.rank))

    def momentum(model, optimizer, step):
        optimizer.param_groups[0]["momentum"] = 0.9 - 0.1 * me.rank

    def renormalizes(model, optimizer, step):
        model[0].bias.data *= 1 - 1e-3 * me.rank * (step == 20)

    for cause, seed in ((noise, 0), (momentum, 0), (renormalizes, 0), (lambda *_: None, me.rank)):
        model = network(seed)
        optimizer = wrapped(model, method="allreduce")
        with warned(me, "ranks 0 and 1", DRIFT):
            train(me, model, optimizer, 24, lambda s, c=cause, m=model, o=optimizer: c(m, o, s))
        hvd.average_parameters(model)
        assert len(set(map(tuple, me.gather(flat(model.parameters()).tolist())))) == 1


@on_ranks([ONE_NODE])
def test_a_drift_in_a_few_rows_of_a_table_is_named(me: Rank) -> None:
    torch.manual_seed(0)
    table = nn.Embedding(50_000, 16, max_norm=1.0)
    optimizer = wrapped(table)
    with warned(me, DRIFT):
        for step in range(3):
            optimizer.zero_grad()
            table(torch.tensor([7 + 2 * step + me.rank])).sum().backward()
            optimizer.step()


@on_ranks([ONE_NODE, TWO_NODES])
def test_rounding_and_a_broadcast_after_the_first_step_are_no_drift(me: Rank) -> None:
    model = network(me.rank)
    optimizer = wrapped(model, torch.optim.Adam, 0.01, method="allreduce")
    with warned(me):
        for _ in range(3):  # Several reductions are one step.
            loss_of(model, me.rank, 0).backward()
        optimizer.step()
        hvd.broadcast_parameters(model.state_dict(), 0)
        for parameter in model.parameters() if me.rank else ():
            parameter.data.copy_(parameter.data.nextafter(torch.tensor(9.0)))
        train(me, model, optimizer, 9)


@on_ranks([TWO_NODES])
def test_a_check_that_cannot_read_the_optimizer_ends_no_job(me: Rank) -> None:
    model = network()
    optimizer, twin = wrapped(model), copy.deepcopy(model)
    target = "gossip_hvd.auto.sampling.hyperparameters.chosen_by_the_user"
    with warned(me), mock.patch(target, side_effect=KeyError) as reading:
        train(me, model, optimizer, 5)
    assert reading.call_count == 1
    train(me, twin, wrapped(twin), 5)
    assert torch.equal(flat(model.parameters()), flat(twin.parameters()))


# An observer is told why overlap is lost ---------------------------------------------------------


@pytest.mark.extended
@on_ranks([TWO_NODES])
def test_a_job_that_blocks_records_why(me: Rank) -> None:
    def sets_the_rate(model, optimizer, step):
        optimizer.param_groups[0]["lr"] = 0.1 / (2 + step)

    def clips_values(model, optimizer, step):
        nn.utils.clip_grad_value_(model.parameters(), 0.01)

    def clips_the_norm(model, optimizer, step):
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)

    def sets_it_once(model, optimizer, step):
        optimizer.param_groups[0]["lr"] = 0.1 if step < 8 else 0.01

    for loop, options, dtype, words in (
        (sets_the_rate, {}, torch.float32, ["the learning rate"]),
        (clips_values, {}, torch.float32, ["not by one factor"]),
        (clips_the_norm, {}, torch.bfloat16, ["16-bit weights on the CPU"]),
        (clips_the_norm, {}, torch.float32, []),
        (sets_it_once, {}, torch.float32, []),
        (sets_the_rate, {"timing": "blocking"}, torch.float32, []),
        (clips_values, {"recipe": "accurate"}, torch.float32, []),
    ):
        model = network(dtype=dtype)
        optimizer = wrapped(model, **options)
        with warned(me), causes_of_blocking() as causes:
            train(me, model, optimizer, 30, lambda s, f=loop, m=model, o=optimizer: f(m, o, s))
        blocked = [cause for cause in causes if cause]
        assert (len(blocked) > 15) == bool(words), causes
        assert all(word in blocked[-1] for word in words), causes


@pytest.mark.extended
@pytest.mark.slow
def test_the_norm_of_a_large_gradient_is_exact_enough_to_show_one_factor() -> None:
    torch.manual_seed(0)
    gradient = torch.randn(32_768, 768).mul_(torch.randn(32_768, 1).mul_(1.5).exp_())
    exact = sum(float(rows.double().square().sum()) for rows in gradient.split(1024))
    assert float(_square(gradient)) == pytest.approx(exact, rel=2e-5)
    assert host_norms([gradient])[0] ** 2 == pytest.approx(exact, rel=2e-5)


@on_ranks([TWO_NODES])
def test_the_switch_of_the_checks_covers_the_warnings_of_the_engine(me: Rank) -> None:
    for switch, words in (("on", ["starts again and loses its state"]), ("off", [])):
        with mock.patch.dict(os.environ, GOSSIP_HVD_CHECKS=switch), warned(me, *words):
            model = network()
            optimizer = wrapped(model, lr=0.001, method="diloco", period=2)
            for seed in range(1, 8):
                train(me, model, optimizer, 3)
                model.load_state_dict(network(seed).state_dict())

"""Optimizers whose state holds weights: their copies are mixed too, or they are refused."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from test_torch_notices import logged

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError

pytestmark = pytest.mark.large_model


class OneByOne(torch.optim.Optimizer):
    def __init__(self, params: Any, lr: float = 0.05) -> None:
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                self.update(p, self.state[p], group["lr"] * p.grad.float())


class Masters(OneByOne):
    def update(self, p: Any, state: Any, step: Any) -> None:
        state["master"] = state.get("master", p).float() - step
        p.copy_(state["master"])


class ScheduleFree(OneByOne):
    def update(self, p: Any, state: Any, step: Any) -> None:
        z, state["k"] = state.setdefault("z", p.clone()), state.get("k", 0) + 1
        p.lerp_(z, 1 / state["k"]).sub_(step, alpha=0.1 + 0.9 / state["k"])
        z.sub_(step)


class DualAveraging(OneByOne):
    def update(self, p: Any, state: Any, step: Any) -> None:
        state["sum"] = state.get("sum", 0) + step
        p.copy_(state.setdefault("start", p.clone()) - state["sum"])


class MastersAside(OneByOne):
    def __init__(self, params: Any) -> None:
        super().__init__(params)
        self.masters = {p: p.detach().clone() for p in params}

    def update(self, p: Any, state: Any, step: Any) -> None:
        p.copy_(self.masters[p].sub_(step))


class Noisy(OneByOne):
    def update(self, p: Any, state: Any, step: Any) -> None:
        state["never read"] = p.sub_(step + 1e-6 * torch.randn_like(p)).clone()


class Shrinking(OneByOne):
    def update(self, p: Any, state: Any, step: Any) -> None:
        p.copy_(torch.nn.functional.softshrink(p - step, 1e-3))


class Decaying(OneByOne):
    def update(self, p: Any, state: Any, step: Any) -> None:
        p.mul_(0.995).sub_(step)


class Clipping(OneByOne):
    def update(self, p: Any, state: Any, step: Any) -> None:
        state["momentum"] = 0.9 * state.get("momentum", 0) + step
        p.sub_(state["momentum"]).clamp_(-0.01, 0.01)


class VectorsOnly(Masters):
    def update(self, p: Any, state: Any, step: Any) -> None:
        assert p.dim() == 1
        super().update(p, state, step)


def made(kind: Any, dtype: torch.dtype = torch.float32, **options: Any) -> Any:
    p = torch.nn.Parameter(torch.ones(64, dtype=dtype))
    return p, hvd.DistributedOptimizer(kind([p]), [("p", p)], **options)


def train(p: Any, optimizer: Any, slope: float, steps: int = 6) -> None:
    for _ in range(steps):
        optimizer.zero_grad()
        (slope * p).sum().backward()
        optimizer.step()


@pytest.mark.extended(except_rows="4x2-auto")
@on_ranks([Job(2), Job(4, "auto", 2)])
def test_two_nodes_train_as_one_optimizer_with_the_mean_gradient(me: Rank) -> None:
    """The steps are far smaller than bfloat16 can show."""
    for kind, dtype in ((Masters, torch.bfloat16), (ScheduleFree, torch.float32)):
        p, optimizer = made(kind, dtype)
        train(p, optimizer, me.node / 256)
        alone = torch.nn.Parameter(torch.ones_like(p))
        train(alone, plain := kind([alone]), 0.5 / 256)
        torch.testing.assert_close(p, alone)
        torch.testing.assert_close(optimizer.state[p], plain.state[alone])


@pytest.mark.extended
@on_ranks([Job(2), Job(3, "auto", 2)])
def test_master_weights_train_as_plain_ones_also_with_uneven_data(me: Rank) -> None:
    methods = ({"method": "sgp"}, {"method": "slowmo", "period": 2})
    for options in ({"timing": "awc"}, {"segments": 3}, *methods):
        found = []
        for kind in (Masters, lambda params: torch.optim.SGD(params, 0.05)):
            p, optimizer = made(kind, **options)
            if me.size == 2 and me.rank:  # This node skips its first step, and has no state then.
                p.sum().backward()
            train(p, optimizer, 1.0 + me.rank, 2 + me.rank)
            hvd.join()
            optimizer.gossip.average_parameters()
            train(p, optimizer, 1.0 + me.rank, 2)
            optimizer.gossip.drain()
            found.append(p)
        torch.testing.assert_close(*found, msg=str(options))


@pytest.mark.extended
@on_ranks([Job(2)])
def test_a_state_goes_on_whether_it_was_saved_with_copies_or_not(me: Rank) -> None:
    for keys in (None, ()):
        p, first = made(ScheduleFree, timing="awc", weight_copies=keys)
        train(p, first, me.rank)
        q, second = made(ScheduleFree, timing="awc")
        q.data.copy_(p.data)
        second.load_state_dict(copy.deepcopy(first.state_dict()))
        second.gossip.load_state_dict(first.gossip.state_dict())
        train(p, first, me.rank)
        train(q, second, me.rank)
        assert [field.name for field in second.gossip.layout.fields] == ["p", "p['z']"]
        assert second.gossip.round == 12
        assert torch.equal(p, q) == (keys is None)


@on_ranks([Job(2)])
def test_weights_from_values_that_cannot_be_mixed_are_refused(me: Rank) -> None:
    for kind in (DualAveraging, MastersAside):
        with pytest.raises(ConfigError, match=f"{kind.__name__} overwrites.*'allreduce'"):
            made(kind)
        p, optimizer = made(kind, method="allreduce")
        train(p, optimizer, me.rank)
        torch.testing.assert_close(p, torch.full((64,), 0.85))


@on_ranks([Job(2)])
def test_an_optimizer_may_clip_or_shrink_the_weights_that_it_finds(me: Rank) -> None:
    for kind in (Shrinking, Decaying, Clipping):
        _, optimizer = made(kind)
        assert [field.name for field in optimizer.gossip.layout.fields] == ["p"]


@on_ranks([Job(2)])
def test_a_rehearsal_leaves_no_trace_and_a_harmless_copy_is_not_sent(me: Rank) -> None:
    before = torch.get_rng_state()
    _, optimizer = made(Noisy)
    assert torch.equal(torch.get_rng_state(), before)
    assert not optimizer.state
    assert len(optimizer.gossip.layout.fields) == 1


@on_ranks([Job(2)])
def test_the_user_is_asked_for_copies_that_no_rehearsal_finds(me: Rank) -> None:
    with logged() as lines:
        made(VectorsOnly)
        p, optimizer = made(VectorsOnly, weight_copies="master")
    assert sum("could not find out" in line for _, line in lines) == (me.rank == 0)
    train(p, optimizer, me.rank)
    torch.testing.assert_close(optimizer.state[p]["master"], torch.full((64,), 0.85))
    with pytest.raises(ConfigError, match=r"no 'mister'; its keys are \['master'\]"):
        train(*made(VectorsOnly, weight_copies=["mister"]), me.rank)

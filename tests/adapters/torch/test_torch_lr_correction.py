"""``lr_correction`` under PyTorch: steps have all-reduce's length, and the script sees nothing."""

from __future__ import annotations

import copy
from functools import partial
from unittest import mock

import pytest
import torch
from installed import has, needs
from normalizing import Lamb, Lion
from odd_optimizers import ClippingSGD, PlainAdam, RMSpropFromOnes
from rank import Rank
from ranks import Job, on_ranks
from slow_link import slow_link
from torch import nn, optim
from torch.nn.utils import parameters_to_vector
from torch.optim.optimizer import register_optimizer_step_post_hook
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.auto.guards.rare_rows import RareRows
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.core.operations.compat import GradScaler
from gossip_hvd.torch.core.optimizers.step_responses import behaviours_of
from gossip_hvd.torch.large_batch import LARS

SGD = partial(optim.SGD, lr=0.003, momentum=0.9)
ADAMW = partial(optim.AdamW, lr=1e-4)
SMALL, LARGE = (4, 2.0), (512, 0.1)
"""The rows of a batch, and the noise of its labels."""


class Run:
    def __init__(self, make=ADAMW, batch=SMALL, clip=None, bias=False, **options):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(32, 64, bias), nn.Tanh(), nn.Linear(64, 8, bias))
        self.truth, self.batch, self.clip = torch.randn(32, 8) / 6, batch, clip
        self.start = self.weights()
        named = self.model.named_parameters()
        if options.get("recipe") != "sparse":  # The first line warns unless a method is named.
            options.setdefault("method", "crossover")
        self.optimizer = hvd.DistributedOptimizer(make(self.model.parameters()), named, **options)
        self.gossip, self.batches, self.factors = self.optimizer.gossip, 0, []

    def loss(self):
        self.batches += 1
        random = torch.Generator().manual_seed(1000 * self.batches + hvd.rank())
        rows, noise = self.batch
        inputs = torch.randn(rows, 32, generator=random)
        labels = inputs @ self.truth + noise * torch.randn(rows, 8, generator=random)
        return (self.model(inputs) - labels).square().mean()

    def backward(self):
        self.optimizer.zero_grad()
        self.loss().backward()
        if callable(self.clip):
            self.clip([*self.model.parameters()])
        elif self.clip:
            nn.utils.clip_grad_norm_(self.model.parameters(), self.clip)

    def train(self, steps):
        for _ in range(steps):
            self.factors.append(self.gossip.lr_factor)
            self.backward()
            self.optimizer.step()
        return self

    def moved_in(self, steps):
        """How far the merged model moves in so many further steps."""
        self.distance()
        self.start = self.weights()
        return self.train(steps).distance()

    def weights(self):
        return parameters_to_vector(self.model.parameters()).detach().clone()

    def distance(self):
        hvd.average_parameters(self.model)
        return float((self.weights() - self.start).norm())


def moves_as_far(make, batch, clip=None, **options):
    """How far the merged model moves in 60 steps, against all-reduce."""
    ours = Run(make, batch, clip, **options).train(60).distance()
    return ours / Run(make, batch, clip, method="allreduce").train(60).distance()


@on_ranks([Job(4)])
def test_adamw_moves_as_far_as_under_all_reduce_only_with_the_option(me: Rank) -> None:
    assert moves_as_far(ADAMW, SMALL, lr_correction=False) < 0.6
    assert 0.85 < moves_as_far(ADAMW, SMALL, lr_correction=True) < 1.15


@pytest.mark.extended
@on_ranks([Job(4)])
def test_all_kinds_of_optimizers_move_as_far_as_under_all_reduce(me: Rank) -> None:
    kinds = {
        "clipped SGD": partial(SGD, lr=0.03),
        "AdamW": ADAMW,
        "RMSprop": partial(optim.RMSprop, lr=3e-5),
        "Lion": partial(Lion, lr=3e-5),
        "LAMB": partial(Lamb, lr=1e-3),
        "LARS": partial(LARS, lr=0.05),
    }
    if has("torch", "2.9"):
        kinds["Adafactor"] = partial(optim.Adafactor, lr=1e-3)
        kinds["Muon"] = partial(optim.Muon, lr=1e-3, weight_decay=0)
    for name, make in kinds.items():
        for batch in SMALL, LARGE:
            ratio = moves_as_far(
                make, batch, 0.1 if "clipped" in name else None, lr_correction=True
            )
            assert 0.85 < ratio < 1.15, (name, batch, ratio)


def pair_of(make, clip=None):
    """Runs with the option and with all-reduce."""
    return Run(make, clip=clip, lr_correction=True), Run(make, clip=clip, method="allreduce")


@on_ranks([Job(3)])
def test_a_checkpoint_goes_on_with_all_reduces_steps_whichever_has_made_it(me: Rank) -> None:
    control = Run(method="allreduce").train(40)
    states = [
        control.optimizer.state_dict(),
        Run(lr_correction=False).train(40).optimizer.state_dict(),
    ]
    states = copy.deepcopy(states)
    expected = Run(method="allreduce")
    expected.optimizer.load_state_dict(copy.deepcopy(states[0]))
    distance = expected.train(4).moved_in(12)
    for state in states:
        resumed = Run(lr_correction=True)
        resumed.optimizer.load_state_dict(state)
        assert 0.85 < resumed.train(4).moved_in(12) / distance < 1.15, resumed.factors


@on_ranks([Job(2)])
def test_adagrad_remembers_large_first_gradients_that_agreed(me: Rank) -> None:
    def moved(run):
        run.batch, truth, run.truth = LARGE, run.truth, 1000 * run.truth
        run.train(6)
        run.batch, run.truth = SMALL, truth
        return run.train(8).moved_in(10)

    ours, theirs = map(moved, pair_of(partial(optim.Adagrad, lr=1e-3)))
    assert 0.85 < ours / theirs < 1.15, ours / theirs


@on_ranks([Job(2)])
def test_optimizers_that_look_like_sgd_at_first_move_as_far(me: Rank) -> None:
    for make in RMSpropFromOnes, partial(ClippingSGD, lr=0.005):
        with warned(me):
            ours, theirs = pair_of(make)
            for steps in 8, 24:
                assert ours.moved_in(steps) < 1.15 * theirs.moved_in(steps), ours.factors
            assert 0.85 < ours.moved_in(8) / theirs.moved_in(8) < 1.15, ours.factors


@on_ranks([Job(2)])
def test_adaptive_clipping_keeps_the_users_rate_and_is_named(me: Rank) -> None:
    def clip_rows(parameters):
        for p in parameters:
            allowed = 0.01 * p.detach().norm(dim=-1, keepdim=True)
            p.grad *= (allowed / p.grad.norm(dim=-1, keepdim=True)).clamp(max=1)

    with warned(me, "lr_correction cannot tell", "not by one number", "keep your learning rate"):
        assert Run(SGD, clip=clip_rows, lr_correction=True).train(8).factors == [1] * 8


@on_ranks([Job(3)])
def test_dividing_by_a_constant_after_backward_is_no_clipping(me: Rank) -> None:
    def divide_and_clip(parameters):
        for p in parameters:
            p.grad /= 6
        nn.utils.clip_grad_norm_(parameters, limit / 6)

    limit = 4.0
    late = Run(partial(SGD, lr=0.018), clip=divide_and_clip, lr_correction=True).train(24)
    plain = Run(SGD, clip=limit, lr_correction=True).train(24)
    assert 1 < max(plain.factors) < 1.4
    assert late.factors[-4:] == pytest.approx(plain.factors[-4:], abs=0.05)


@on_ranks([Job(2)])
def test_a_group_that_a_string_marks_as_sgd_keeps_the_users_rate(me: Rank) -> None:
    def make(parameters):
        first, second = parameters
        return PlainAdam([{"params": [first]}, {"params": [second], "rule": "sgd", "lr": 0.01}])

    run = Run(make, lr_correction=True).train(8)
    run.backward()
    weight = run.model[2].weight
    expected = sum(me.gather(weight.detach() - 0.01 * weight.grad))
    run.optimizer.step()
    assert run.gossip.lr_factor > 1.2
    assert torch.allclose(sum(me.gather(weight.detach())), expected, rtol=0, atol=1e-6)


@on_ranks([Job(2)])
def test_an_optimizer_that_warms_up_its_own_rate_moves_as_far(me: Rank) -> None:
    ours, theirs = pair_of(partial(PlainAdam, lr=1e-4, ramp=16))
    assert 0.85 < ours.moved_in(24) / theirs.moved_in(24) < 1.15
    assert ours.optimizer.param_groups[0]["lr"] == 1e-4


@pytest.mark.extended
@on_ranks([Job(5, node_size=2), Job(4, sites="0,1;2;3")])
def test_unequal_nodes_and_sites_move_about_as_far(me: Rank) -> None:
    assert 0.85 < moves_as_far(ADAMW, SMALL, lr_correction=True) < 1.15


@pytest.mark.extended
@on_ranks([Job(3)])
def test_all_ranks_have_one_factor_with_every_kind_of_method(me: Rank) -> None:
    for options in (
        {"recipe": "auto"},
        {"timing": "delayed", "staleness": 2, "wire_dtype": "int4"},
        {"method": "gossip_pga"},
        {"method": "sgp", "timing": "delayed", "staleness": 1},
        {"method": "local_sgd"},
        {"method": "slowmo"},
        {"method": "diloco"},
    ):
        with slow_link(1.0, 0.001):  # By real times "auto" could choose anything.
            factors = Run(lr_correction=True, **options).train(13).factors
        assert me.gather(factors) == [factors] * 3, options
        assert factors[-1] > 1.4, options


@on_ranks([Job(2)])
def test_plain_sgd_keeps_its_bits(me: Rank) -> None:
    make = partial(SGD, weight_decay=0.1)
    with_it, without = (Run(make, lr_correction=one).train(9) for one in (True, False))
    assert with_it.factors == [1] * 9
    assert torch.equal(with_it.weights(), without.weights())


@on_ranks([Job(2)])
def test_the_script_sees_its_own_rate_everywhere(me: Rank) -> None:
    run, seen = Run(partial(ADAMW, weight_decay=0.25), lr_correction=True), []
    schedule = optim.lr_scheduler.ExponentialLR(run.optimizer, 0.5)

    def look(*_):
        (group,) = run.optimizer.param_groups
        seen.append((group["lr"], group["weight_decay"]))

    run.optimizer.register_step_pre_hook(look)
    run.optimizer.register_step_post_hook(look)
    for step in range(8):
        run.optimizer.step(lambda: (look(), run.backward()))
        assert seen == [(1e-4 * 0.5**step, 0.25)] * 3
        assert run.optimizer.state_dict()["param_groups"][0]["lr"] == 1e-4 * 0.5**step
        schedule.step()
        seen.clear()
    assert run.gossip.lr_factor > 1.2


@needs("torch", "2.1", "hooks of state_dict")
@on_ranks([Job(2)])
def test_a_step_that_raises_leaves_the_users_rate_in_the_state(me: Rank) -> None:
    run = Run(lr_correction=True).train(6)
    run.backward()
    run.optimizer.state[run.model[0].weight]["exp_avg"] = torch.zeros(3)
    with pytest.raises(RuntimeError):
        run.optimizer.step()
    assert run.optimizer.state_dict()["param_groups"][0]["lr"] == 1e-4


@on_ranks([Job(2)])
def test_a_rate_that_is_set_after_a_step_has_raised_stays(me: Rank) -> None:
    run = Run(lr_correction=True).train(6)
    run.backward()
    state = run.optimizer.state[run.model[0].weight]
    kept, state["exp_avg"] = state["exp_avg"], torch.zeros(3)
    with pytest.raises(RuntimeError):
        run.optimizer.step()
    state["exp_avg"], run.optimizer.param_groups[0]["lr"] = kept, 5e-5
    assert run.train(2).optimizer.param_groups[0]["lr"] == 5e-5


@on_ranks([Job(2)])
def test_weight_decay_stays_as_under_all_reduce(me: Rank) -> None:
    by_schedule = partial(PlainAdam, weight_decay=0.01)
    for make in partial(ADAMW, weight_decay=1.0), by_schedule, partial(by_schedule, ramp=2):
        run = Run(partial(make, lr=0.01), (4, 20.0), lr_correction=True)
        run.model[0].register_forward_pre_hook(lambda _, x: x[0] * (torch.arange(32) > 0))
        before = run.train(1).model[0].weight[:, 0].detach().clone()  # It gets no gradient.
        assert run.train(12).factors[-1] > 1.2
        assert torch.allclose(run.model[0].weight[:, 0], 0.99**12 * before, rtol=1e-5, atol=0)


@on_ranks([Job(2)])
def test_lars_steps_its_biases_with_the_users_rate(me: Rank) -> None:
    run = Run(partial(LARS, lr=0.05, momentum=0.0), bias=True, lr_correction=True).train(8)
    run.backward()
    factor, (weight, bias) = run.gossip.lr_factor, run.model[2].parameters()
    length = 0.0025 * 0.05 * weight.detach().norm()
    run.optimizer.step()
    assert factor > 1.2
    assert torch.equal(run.optimizer.state[bias]["momentum_buffer"], 0.05 * bias.grad)
    step = run.optimizer.state[weight]["momentum_buffer"]
    assert float(step.norm()) == pytest.approx(factor * float(length), rel=1e-3)
    assert [len(group["params"]) for group in run.optimizer.param_groups] == [4]


@pytest.mark.large_model
@on_ranks([Job(3)])
def test_steps_still_overlap_with_backward_and_have_the_bits_of_blocking(me: Rank) -> None:
    for make, timing in (ADAMW, "backward"), (partial(LARS, lr=0.05), "auto"):
        early, blocking = (
            Run(make, bias=True, lr_correction=True, timing=one).train(7)
            for one in (timing, "blocking")
        )
        assert early.factors[-1] > 1.2
        assert early.gossip._training.parameters.early.trust.regular >= 6
        assert torch.equal(early.weights(), blocking.weights())


@on_ranks([Job(3, node_size=2)])
def test_a_resumed_job_has_the_same_bits(me: Rank) -> None:
    whole = Run(lr_correction=True, timing="delayed").train(7)
    parts = whole.model, whole.optimizer, whole.gossip
    states = copy.deepcopy([part.state_dict() for part in parts])
    whole.train(6)
    resumed = Run(lr_correction=True, timing="delayed")
    for part, state in zip((resumed.model, resumed.optimizer, resumed.gossip), states, strict=True):
        part.load_state_dict(state)
    resumed.batches = 7
    assert resumed.train(6).factors == whole.factors[7:]
    assert torch.equal(resumed.weights(), whole.weights())


@on_ranks([Job(2)])
def test_unfreezing_and_a_new_group_keep_the_factor(me: Rank) -> None:
    run = Run(lambda parameters: ADAMW([*parameters][1:]), lr_correction=True).train(7)
    run.optimizer.add_param_group({"params": [run.model[0].weight], "lr": 1e-3})
    before, factor = run.model[0].weight.detach().clone(), run.gossip.lr_factor
    run.train(1)
    assert factor > 1.1
    moved = (run.model[0].weight - before).detach().abs().max()  # Adam's first step is its rate.
    assert float(moved) == pytest.approx(factor * 1e-3, rel=0.01)
    assert min(run.train(5).factors[7:]) > 1.1


@needs("torch", "2.3", "a loss scaler on the CPU")
@on_ranks([Job(3)])
def test_loss_scaling_accumulation_and_an_overflow_on_one_node(me: Rank) -> None:
    for make, clip, is_corrected in (ADAMW, None, True), (SGD, 0.1, True), (SGD, 1e3, False):
        run = Run(make, lr_correction=True, backward_passes_per_step=2)
        scaler = GradScaler("cpu")
        for step in range(1, 14):
            run.optimizer.zero_grad()
            overflows = step in (6, 7) and me.rank == 1
            for _ in range(2):
                scaler.scale(run.loss() * (torch.inf if overflows else 1)).backward()
            if clip:
                scaler.unscale_(run.optimizer)
                nn.utils.clip_grad_norm_(run.model.parameters(), clip)
            scaler.step(run.optimizer)
            scaler.update()
            run.factors.append(run.gossip.lr_factor)
        assert me.gather(run.factors) == [run.factors] * 3
        assert run.factors[7] == run.factors[5]
        assert run.factors[-1] > 1.4 if is_corrected else run.factors == [1] * 13


@on_ranks([Job(2)])
def test_an_error_in_a_check_disables_only_that_check(me: Rank) -> None:
    with warned(me), mock.patch.object(RareRows, "on_tables", side_effect=KeyError) as broken:
        run = Run(lr_correction=True).train(8)
    assert broken.call_count == (me.rank == 0)
    assert [*run.gossip._training.sampler.errors] == ["rare rows"] * (me.rank == 0)
    assert run.factors == Run(lr_correction=True).train(8).factors
    assert run.factors[-1] > 1.2


@on_ranks([Job(3)])
def test_an_all_reduce_needs_no_correction(me: Rank) -> None:
    with warned(me):
        assert Run(method="allreduce", lr_correction=True).train(6).factors == [1] * 6


@on_ranks([Job(2)])
def test_where_it_has_no_effect_it_says_why(me: Rank) -> None:
    with warned(me, "lr_correction has no effect", "a factor of its own"):
        assert Run(recipe="sparse", lr_correction=True).train(6).factors == [1] * 6
    with warned(me, "lr_correction has no effect with Rprop", "not proportional"):
        assert Run(optim.Rprop, lr_correction=True).train(6).factors == [1] * 6


def test_the_environment_sets_the_default(monkeypatch) -> None:
    assert EngineOptions.take({}).lr_correction is None
    monkeypatch.setenv("GOSSIP_HVD_LR_CORRECTION", "True")
    assert EngineOptions.take({}).lr_correction is True
    assert EngineOptions.take({"lr_correction": False}).lr_correction is False
    with pytest.raises(ConfigError, match="expected True or False"):
        EngineOptions.take({"lr_correction": 2.5})


@pytest.mark.parametrize(
    ("make", "normalization", "has_fixed_length", "divides_decay"),
    [
        (optim.ASGD, 0, False, True),
        (optim.Adam, 1, False, False),
        (optim.AdamW, 1, False, True),
        (partial(optim.Adam, eps=1.0), 0, False, True),
        (optim.NAdam, 1, False, False),
        (optim.RMSprop, 1, False, False),
        (partial(optim.RMSprop, momentum=0.9), 1, False, False),
        (LARS, 1, False, False),
        (Lion, 1, True, True),
        (Lamb, 1, True, True),
        *[(getattr(optim, "Muon", None), 1, True, True)] * has("torch", "2.9"),
    ],
)
def test_a_rehearsal_finds_how_an_optimizer_steps(
    make, normalization, has_fixed_length, divides_decay
) -> None:
    optimizer = make([nn.Parameter(torch.ones(3, 3))], lr=0.1)
    (found,) = behaviours_of(optimizer, for_correction=True).values()
    assert found.response.normalization_at(1e-3) == normalization
    assert (found.response.has_fixed_length, found.divides_decay) == (
        has_fixed_length,
        divides_decay,
    )
    assert not optimizer.state


def test_each_group_is_rehearsed_with_its_own_epsilon() -> None:
    first, second = (nn.Parameter(torch.ones(3, 3)) for _ in range(2))
    optimizer = optim.Adam([{"params": [first]}, {"params": [second], "eps": 100.0}])
    found = behaviours_of(optimizer, for_correction=True).values()
    assert [one.response.normalization_at(1e-3) for one in found] == [1, 0]


def test_an_optimizer_that_takes_only_groups_is_rehearsed() -> None:
    class ByGroups(optim.Adam):
        def __init__(self, params):
            if not all(isinstance(group, dict) and "is_hidden" in group for group in params):
                raise ValueError("each group needs is_hidden")
            super().__init__(params)

    optimizer = ByGroups([{"params": [nn.Parameter(torch.ones(3, 3))], "is_hidden": True}])
    (found,) = behaviours_of(optimizer, for_correction=True).values()
    assert found.response.normalization_at(1e-3) == 1


def test_global_hooks_see_no_step_of_a_rehearsal() -> None:
    steps, optimizer = [], optim.Adam([nn.Parameter(torch.ones(3, 3))])
    with register_optimizer_step_post_hook(lambda stepped, *_: steps.append(stepped)):
        behaviours_of(optimizer, for_correction=False)
        optimizer.step()
    assert steps == [optimizer]

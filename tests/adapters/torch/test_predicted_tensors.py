"""LARS, LAMB and other optimizers overlap with backward on request, with the bits of blocking."""

from __future__ import annotations

from functools import partial
from unittest import mock

import pytest
import torch
from gpu.stand_in import a_card
from rank import Rank
from ranks import Job, on_ranks
from slow_link import slow_link
from test_torch_backward import STEPS, Run, groups

import gossip_hvd.torch as hvd
from gossip_hvd.methods import Crossover
from gossip_hvd.torch.core.step import distributing
from gossip_hvd.torch.core.step.prediction import why_unpredicted
from gossip_hvd.torch.large_batch import LARS


class LAMB(torch.optim.Optimizer):
    """It has the habits of published ones: it changes gradients, itself and its groups."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01, "betas": (0.9, 0.99)})
        self.steps = 0

    @torch.no_grad()
    def step(self):
        self.steps += 1
        for group in self.param_groups:
            group["step"] = group.get("step", 0) + 1
            for w in group["params"]:
                state, (beta1, beta2) = self.state[w], group["betas"]
                m, v = state.setdefault("moments", [torch.zeros_like(w), torch.zeros_like(w)])
                m.lerp_(self.gradient(w), 1 - beta1)
                v.lerp_(w.grad.square_(), 1 - beta2)
                u = m / (1 - beta1**self.steps) / ((v / (1 - beta2 ** group["step"])).sqrt() + 1e-6)
                state["trust"] = w.norm() / u.norm()
                w -= group["lr"] * state["trust"] * u

    def gradient(self, w):
        return w.grad


class GloballyClipped(LAMB):
    def gradient(self, w):
        return w.grad / sum(p.norm() for group in self.param_groups for p in group["params"])


class Noisy(LAMB):
    def gradient(self, w):
        return w.grad + torch.randn_like(w)


class RarelyAveraging(LAMB):
    def gradient(self, w):
        return hvd.allreduce(w.grad) if self.steps == 3 else w.grad


class WithHistory(LAMB):
    def __init__(self, parameters):
        super().__init__(parameters)
        self.history = []

    def gradient(self, w):
        self.history.append(w.grad.norm())
        return w.grad / len(self.history)


def lars(parameters):
    return LARS(groups(parameters), 1.0, trust=0.02)


def compared(rank, make, **options):
    """Return the run with these options, which must have the bits of the default, which blocks."""
    default, run = (Run(rank, make, **how).train() for how in ({}, options))
    assert default.optimizer.gossip.options.timing == "atc"
    assert torch.equal(default.weights(), run.weights()), make
    return run


@on_ranks([Job(2), Job(3, "auto", 2)])
def test_steps_of_whole_tensors_are_predicted_to_the_bit(rank: Rank) -> None:
    overlaps = [False] + [True] * (STEPS - 1)
    for make in (lars, LAMB, partial(torch.optim.RMSprop, lr=1e-4), torch.optim.Adagrad):
        assert compared(rank, make, timing="auto").early == overlaps, make
    with slow_link(1.0, 0.001):
        assert compared(rank, lars, recipe="auto").early == overlaps


@on_ranks([Job(2)])
def test_on_a_gpu_no_step_runs_on_copies(rank: Rank) -> None:
    with a_card() as device, mock.patch.object(distributing, "tell_why_no_overlap") as told:
        run = Run(rank, LAMB, device=device, timing="auto").train()
    assert run.optimizer.gossip._training.parameters.early is None
    assert not any(run.early)
    told.assert_called_once_with("on a GPU only steps of SGD, Adam and AdamW are predicted", 2)


@on_ranks([Job(2)])
def test_a_step_that_communicates_is_never_repeated(rank: Rank) -> None:
    with mock.patch.object(distributing, "tell_why_no_overlap") as told:
        with mock.patch.object(hvd, "allreduce", wraps=hvd.allreduce) as calls:
            run = Run(rank, RarelyAveraging, timing="auto", weight_copies=()).train()
        assert calls.call_count == len([*run.model.parameters()])
        assert not any(run.early)
    assert "RarelyAveraging.step uses 'hvd'" in told.call_args.args[0]


def test_the_reason_is_told_once(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "gossip_hvd"):
        for _ in range(2):
            distributing.tell_why_no_overlap("it cannot", 2)
    assert caplog.messages == [
        "gossip_hvd: exchanges do not overlap with backward, since it cannot."
    ]


@on_ranks([Job(2)])
def test_a_step_that_needs_more_than_one_tensor_blocks_and_is_not_disturbed(rank: Rank) -> None:
    for make, why in (
        (GloballyClipped, "depends on other tensors or on chance"),
        (Noisy, "depends on other tensors or on chance"),
        (WithHistory, "WithHistory.step does not work on a copy of one tensor"),
    ):
        run = compared(rank, make, timing="auto")
        assert not any(run.early)
        assert why in run.optimizer.gossip._training.parameters.early.blocked_by


def test_the_step_of_a_base_class_is_never_run_on_copies() -> None:
    class Logged(torch.optim.SGD):
        def step(self):
            pytest.fail("it would call the program's hooks")

    assert "overrides the step" in why_unpredicted(Logged, "auto", Crossover())


@pytest.mark.parametrize("timing", [None, "backward"])
def test_programs_without_auto_keep_their_blocking_steps(timing) -> None:
    assert "by default, not LARS's" in why_unpredicted(LARS, timing, Crossover())

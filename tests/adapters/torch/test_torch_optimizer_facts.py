"""An optimizer of PyTorch is known by what it does, whatever the name of its class."""

from __future__ import annotations

import pytest
import torch
from findings import findings
from normalizing import Lion
from odd_optimizers import PlainAdam
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from torch import nn, optim
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.auto.findings import RARE_ROWS
from gossip_hvd.auto.steps_needed import OptimizerKind


def renamed(kind, name):
    return type(name, (kind,), {"__module__": __name__})


class AdamWithOwnState(optim.Optimizer):
    """Adam as other libraries write it, with other keys for its state."""

    def __init__(self, params, lr, betas=(0.9, 0.99)):
        super().__init__(params, {"lr": lr, "betas": betas, "rule": "adam", "weight_decay": 0.0})
        self.param_groups[0].update(count=0, ramp=0, initial_lr=lr)

    step = PlainAdam.step


def trained(me, kind, options, **arguments):
    """Return the gossip and the weights after some steps."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Linear(16, 8))
    optimizer = kind(model.parameters(), 0.01, **arguments)
    gossip = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options).gossip
    torch.manual_seed(1 + me.rank)
    for _ in range(6):
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
    hvd.average_parameters(model)
    return gossip, nn.utils.parameters_to_vector(model.parameters())


@on_ranks([Job(2)])
def test_a_class_under_another_name_gives_the_same_bits(me: Rank) -> None:
    drift = {"method": "crossover", "timing": "delayed", "drift_correction": True}
    kinds = (optim.Adam, "AdaSGD", {}), (optim.SGD, "AdamW", {"momentum": 0.9})
    for options in ({"method": "gossipgrad"}, drift):
        for kind, name, arguments in kinds:
            _, wanted = trained(me, kind, options, **arguments)
            _, found = trained(me, renamed(kind, name), options, **arguments)
            assert torch.equal(found, wanted), (options, name)


@on_ranks([Job(2)])
def test_the_rule_and_the_history_are_measured(me: Rank) -> None:
    cases = [
        (renamed(optim.AdamW, "AdamW"), "AdamW", True),  # as a checkpoint has stored it
        (renamed(optim.RAdam, "Mine"), "RAdam", True),
        (renamed(optim.RMSprop, "Adam"), "", False),
        (renamed(Lion, "SGD"), "", False),
        (AdamWithOwnState, "Adam", False),
    ]
    options = {"method": "crossover", "timing": "blocking", "drift_correction": True}
    for kind, rule, shares_second_moment in cases:
        gossip, _ = trained(me, kind, options)
        assert gossip._model.factory.facts.rule == rule
        assert (
            gossip._model.engine.rounds.drift_correction.shares_second_moment
            == shares_second_moment
        )


@on_ranks([Job(2)])
def test_a_method_that_mixes_the_history_refuses_what_only_has_the_name(me: Rank) -> None:
    for kind in (optim.RMSprop, AdamWithOwnState):
        with pytest.raises(hvd.ConfigError, match="knows SGD, Adam, AdamW, not this Adam"):
            trained(me, renamed(kind, "Adam"), {"method": "gossipgrad"})


@on_ranks([Job(2)])
def test_an_optimizer_that_cannot_be_examined_is_named(me: Rank) -> None:
    class FusedAdam(optim.Adam):
        def step(self):
            assert len(self.param_groups[0]["params"]) == 4
            super().step()

    drift = {"method": "crossover", "timing": "delayed", "drift_correction": True}
    with warned(me, "whether FusedAdam steps as SGD or Adam does"):
        trained(me, FusedAdam, {**drift, "weight_copies": ()})

    # What has worked by its name goes on as it did, such as an optimizer for GPUs only.
    for name, options in ("FusedAdam", {"recipe": "sparse"}), ("Adam", {"method": "gossipgrad"}):
        with warned(me):
            _, found = trained(me, renamed(FusedAdam, name), {**options, "weight_copies": ()})
        assert torch.equal(found, trained(me, optim.Adam, options)[1])


@on_ranks([Job(2)])
def test_rare_rows_rule_gossip_out_unless_the_steps_are_linear(me: Rank) -> None:
    for kind, name, is_linear in (optim.Adam, "AdaSGD", False), (optim.SGD, "Descent", True):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(4000, 8), nn.Linear(8, 8))
        optimizer = renamed(kind, name)(model.parameters(), 0.01)
        with scripted({1: "allreduce"}), findings() as found:
            hvd.DistributedOptimizer(optimizer, model.named_parameters(), method="auto")
            torch.manual_seed(me.rank)
            for _ in range(6):
                optimizer.zero_grad()
                model(torch.randint(4000, (32,))).square().mean().backward()
                optimizer.step()
        assert me.rank or (RARE_ROWS not in found) == is_linear
        assert (optimizer.gossip._model.engine.tuner.optimizer is OptimizerKind.SGD) == is_linear

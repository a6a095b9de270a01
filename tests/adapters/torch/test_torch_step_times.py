"""Under ``run`` each rank times its steps for the status; a declared speed must have a use."""

from __future__ import annotations

import itertools
import os
from unittest import mock

import pytest
import torch
from academic import mlp, sgd
from paced import paced
from rank import Rank
from ranks import Job, on_ranks
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.job import session
from gossip_hvd.job.batches.machine_speeds import StepTimes
from gossip_hvd.job.batches.sample_weight import DividedStep, sample_weight_of
from gossip_hvd.torch import ddp


def train_for_a_minute(me: Rank, compute: list[float], step: float, batch_size: int = 0, **options):
    """Each rank computes so many seconds of a step; with a batch size, a sampler divides data."""
    model, torch_seed = mlp(), torch.Generator().manual_seed(me.rank)
    batches, options = itertools.repeat([0]), options or {"method": "crossover"}
    if batch_size:
        batches = ddp.DistributedSampler(range(96)).batches(batch_size).endless()
    with paced(compute[me.rank], step) as pass_step:
        optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **options)
        for _ in itertools.islice(batches, int(60 / step)):
            pass_step()
            optimizer.zero_grad()
            inputs = torch.randn(4, 5, dtype=torch.float64, generator=torch_seed)
            model(inputs).square().mean().backward()
            optimizer.step()
    hvd.average_parameters(model)
    return optimizer


@on_ranks([Job(2)])
def test_the_status_gets_the_times_and_samples_of_a_step(me: Rank) -> None:
    train_for_a_minute(me, [1, 3], 3, 8, recipe="sparse")
    compute, waiting = ((1, 2 / 3), (3, 0))[me.rank]
    expected = {"step_seconds": 3, "compute_seconds": compute, "waiting": waiting, "samples": 8}
    assert session.current().service(StepTimes).latest == pytest.approx(expected)


@on_ranks([Job(2)])
def test_the_status_gets_the_time_of_a_whole_step(me: Rank) -> None:
    weight = sample_weight_of(session.current())
    with mock.patch.object(weight, "step", DividedStep((16, 16), False, 0.8)):
        train_for_a_minute(me, [4, 4], 4)
    assert session.current().service(StepTimes).latest["whole_seconds"] == 5


@on_ranks([Job(2)])
def test_a_speed_that_a_sampler_uses_weighs_the_sparse_recipe(me: Rank) -> None:
    with warned(me), mock.patch.dict(os.environ, {"GOSSIP_HVD_SPEED": "0.25" if me.rank else ""}):
        optimizer = train_for_a_minute(me, [6, 6], 6, 8, recipe="sparse")
    state = optimizer.gossip._model.engine.state
    assert (state.share, state.mean_share) == ((1, 0.25)[me.rank], 0.625)


@on_ranks([Job(2)])
def test_a_speed_that_nothing_uses_is_named(me: Rank) -> None:
    variables = {"GOSSIP_HVD_SPEED": "0.5" if me.rank else ""}
    with warned(me, "GOSSIP_HVD_SPEED is set", "no effect"), mock.patch.dict(os.environ, variables):
        train_for_a_minute(me, [30, 30], 30)

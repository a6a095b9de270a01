"""A job says within its first minute if a slow machine makes it slower than one machine alone."""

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
from gossip_hvd.adapter.checks.slow_machines import SlowMachines
from gossip_hvd.job import session
from gossip_hvd.job.batches.machine_speeds import StepTimes
from gossip_hvd.job.batches.sample_weight import DividedStep, sample_weight_of
from gossip_hvd.job.batches.speeds import declare_samples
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
            me.settle()  # Real steps take long enough for a message to arrive.
    hvd.average_parameters(model)
    return optimizer


@pytest.mark.extended
@on_ranks([Job(2)])
def test_a_slow_machine_is_named_with_what_to_type(me: Rank) -> None:
    slower = "slower than its fastest machine alone: it computes 0.67 times", "waits for machine 1"
    with warned(me, *slower, "machine 1 (", "GOSSIP_HVD_SPEED=0.33", "1.3 times"):
        train_for_a_minute(me, [5, 15], 15)
    with warned(me, *slower, "times. Start machine 1"):
        optimizer = train_for_a_minute(me, [1, 3], 3, 8, recipe="sparse")
    if me.rank == 0:
        fast, slow = optimizer.gossip._training.checks.each[SlowMachines].speeds
        assert (fast.samples_per_second, fast.waiting) == pytest.approx((8 / 3, 2 / 3))
        assert (slow.compute_seconds, slow.waiting) == (3, 0)
    with warned(me, "waits for machine 0", "cannot become smaller, so train without machine 0"):
        train_for_a_minute(me, [6, 1], 6, 1, method="allreduce")


@pytest.mark.extended
@on_ranks([Job(2)])
def test_a_slow_link_is_named_with_what_would_pay(me: Rank) -> None:
    slower = "the link makes the job slower than its fastest machine alone: it computes 0.36 times"
    remedies = "of 6 times as many batches", "Mbit/s", "compression_ratio='auto'"
    with warned(me, slower, "computes for 0.2 s, but takes 1.1 s", *remedies):
        train_for_a_minute(me, [0.2, 0.2], 1.1, recipe="sparse")
    with warned(me, "the link makes", "of 3 times as many", "If even 4 bits", "recipe='sparse'"):
        train_for_a_minute(me, [0.5, 2], 5)
    with warned(me, "the link makes", "by method='auto', and beyond that by recipe='sparse'"):
        train_for_a_minute(me, [0.5, 2], 5, method="allreduce")


@on_ranks([Job(2)])
def test_the_link_is_blamed_only_for_steps_after_auto_has_chosen(me: Rank) -> None:
    with warned(me):
        train_for_a_minute(me, [1, 1], 7, recipe="auto")
    no_trials = mock.patch("gossip_hvd.auto.policy.BRIEF", 60.0)  # They would go by real times.
    with warned(me, "the link makes the job slower"), no_trials:
        train_for_a_minute(me, [0.125, 0.125], 0.875, recipe="auto")


@on_ranks([Job(2)])
def test_an_outage_in_every_window_is_no_slow_link(me: Rank) -> None:
    model = mlp()
    with warned(me), paced(1, 1) as pass_step:
        optimizer = hvd.DistributedOptimizer(sgd(model), method="crossover")
        for step in range(24):
            pass_step(outage=30 if step % 8 == 5 else 0)
            model(torch.ones(4, 5, dtype=torch.float64)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            me.settle()
    assert session.current().service(StepTimes).latest["waiting"] > 0.7, (
        "the status shows the real waits"
    )
    hvd.average_parameters(model)


@on_ranks([Job(2)])
def test_nothing_is_said_if_the_job_gains(me: Rank) -> None:
    with warned(me):
        train_for_a_minute(me, [4, 6], 6)
        train_for_a_minute(me, [4, 4], 6)
        with mock.patch.dict(os.environ, {"GOSSIP_HVD_SPEED": "0.25" if me.rank else ""}):
            optimizer = train_for_a_minute(me, [6, 6], 6, 8, recipe="sparse")
    state = optimizer.gossip._model.engine.state
    assert (state.share, state.mean_share) == ((1, 0.25)[me.rank], 0.625)


@on_ranks([Job(2)])
def test_a_machine_is_not_named_while_its_share_shrinks(me: Rank) -> None:
    model = mlp()
    with warned(me), paced([5, 15][me.rank], 15) as pass_step:
        optimizer = hvd.DistributedOptimizer(sgd(model), method="crossover")
        for share in (16, 15, 14, 13, 12, 11):
            declare_samples([16, share])
            pass_step()
            model(torch.ones(4, 5, dtype=torch.float64)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            me.settle()
    sample_weight_of(session.current()).declared = None
    hvd.average_parameters(model)


@on_ranks([Job(2)])
def test_a_divided_step_that_is_hardly_shorter_is_named_with_what_would_pay(me: Rank) -> None:
    weight = sample_weight_of(session.current())
    with warned(me), mock.patch.object(weight, "step", DividedStep((16, 16), False, 0.8)):
        train_for_a_minute(me, [4, 4], 4)
    assert session.current().service(StepTimes).latest["whole_seconds"] == 5
    words = "gains nothing", "accumulates several batches"
    with warned(me, *words), mock.patch.object(weight, "step", DividedStep((16, 16), False, 0.99)):
        train_for_a_minute(me, [4, 4], 4)


@on_ranks([Job(2)])
def test_a_speed_that_nothing_uses_is_named(me: Rank) -> None:
    variables = {"GOSSIP_HVD_SPEED": "0.5" if me.rank else ""}
    with warned(me, "GOSSIP_HVD_SPEED is set", "no effect"), mock.patch.dict(os.environ, variables):
        train_for_a_minute(me, [30, 30], 30)

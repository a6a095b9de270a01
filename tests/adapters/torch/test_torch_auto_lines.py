"""What a job prints for a user who has typed only ``method="auto"``.

``helpers/auto_wording.py`` judges the words of every such line, here and in all other tests.
"""

from __future__ import annotations

import logging
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from auto_wording import faults_of
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from slow_link import slow_link
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd import messages
from gossip_hvd.adapter.host_reduction import HostReduction
from gossip_hvd.auto.candidates import ExchangeConfig, HostLibrary, candidates
from gossip_hvd.auto.messages import METHOD_AUTO, MeasuredChoice, announcement, describe
from gossip_hvd.engine.weights.equal_replicas import PERIOD
from gossip_hvd.methods import Crossover


def wrapped(kind=torch.optim.SGD, dtype=torch.float32, **options):
    model = torch.nn.Linear(256, 256, dtype=dtype)
    optimizer = kind(model.parameters(), lr=0.01)
    hvd.DistributedOptimizer(optimizer, model.named_parameters(), method="auto", **options)
    hvd.broadcast_parameters(model.state_dict(), 0)
    return model, optimizer


def train(model, optimizer, steps, passes=1):
    random = torch.Generator().manual_seed(1000 * hvd.rank() + optimizer.gossip.round)
    for _ in range(steps):
        optimizer.zero_grad()
        for _ in range(passes):
            inputs, targets = torch.randn(2, 8, 256, generator=random).to(model.weight.dtype)
            (model(inputs) - targets).square().mean().backward()
        optimizer.step()
    hvd.average_parameters(model)


@contextmanager
def printed():
    logger, handler, lines = logging.getLogger("gossip_hvd"), logging.Handler(), []
    handler.emit = lambda record: record.topic != "detail" and lines.append(record.getMessage())
    level = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    messages.forget()
    try:
        yield lines
    finally:
        logger.setLevel(level)
        logger.removeHandler(handler)


@pytest.mark.parametrize(
    "line",
    [
        "compression fp16 does not shrink what is sent between nodes with method 'crossover'.",
        "wire_dtype does, and you may pass method='auto'.",
        "auto has chosen recipe='accurate', bits=4.",
        "each node sends 1 MB with 'rounded_allreduce'.",
        "lr_correction measures no more.",
    ],
)
def test_lines_that_have_confused_users_are_recognized(line):
    assert faults_of(line)


def test_each_candidate_has_one_name_of_its_own_and_options_only_as_what_to_type():
    asked = ExchangeConfig("auto", "auto", "auto", "auto")
    every = candidates(asked, Crossover(), 8, HostLibrary("Horovod"))
    assert len({*map(describe, every)}) == len({one.name for one in every}) == len(every)
    for one in every:
        typed = "" if one.is_host else f"{one}" if one.method else f"method='crossover', {one}"
        times = 8, 0.1, "the first", 0.2, 0
        choice = MeasuredChoice(describe(one), not one.method, typed, *times, one.name)
        assert not faults_of(announcement(choice, None, METHOD_AUTO))


@on_ranks([Job(2)])
def test_a_run_in_which_all_is_well_prints_three_lines_at_most(me: Rank) -> None:
    for options in ({}, {"compression": hvd.Compression.fp16}, {"op": hvd.Sum, "groups": 1}):
        with printed() as lines:
            model, optimizer = wrapped(torch.optim.Adam, **options)
            for _ in range(10):  # Trials take longer on a busy machine.
                if optimizer.gossip.choice is None:
                    train(model, optimizer, steps=40)
        assert len(lines) in ((2, 3) if me.rank == 0 else (0,)), lines


@on_ranks([Job(2)])
def test_an_option_without_effect_and_a_refusal_name_the_method_that_was_typed(me: Rank) -> None:
    with warned(me, "wire_dtype 'bfloat16' has no effect with method 'auto'"):
        train(*wrapped(dtype=torch.bfloat16, wire_dtype="bfloat16"), steps=1)
    with pytest.raises(hvd.ConfigError, match="method 'auto' with LBFGS"):
        wrapped(torch.optim.LBFGS)


@on_ranks([Job(2)])
def test_a_missing_broadcast_gets_one_warning_that_does_not_speak_of_gossip(me: Rank) -> None:
    torch.manual_seed(me.rank)
    with scripted({}), warned(me, "began training with different weights", "those of rank 0"):
        with mock.patch.object(hvd, "broadcast_parameters"):
            run = wrapped()
        train(*run, steps=6)


@on_ranks([Job(2), Job(4, "auto", 2)])
def test_weights_that_rank_0_alone_has_loaded_are_not_averaged_with_random_ones(me: Rank) -> None:
    torch.manual_seed(me.rank)
    model = torch.nn.Linear(64, 64)
    if me.rank == 0:
        model.load_state_dict({"weight": torch.full((64, 64), 7.0), "bias": torch.ones(64)})
    sgd = torch.optim.SGD(model.parameters(), lr=1e-4)
    with scripted({}):
        optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), method="auto")
        for _ in range(6):
            optimizer.zero_grad()
            model(torch.randn(2, 64)).mean().backward()
            optimizer.step()
    assert (model.weight - 7).abs().max() < 0.01
    assert me.gather(model.weight.tolist()) == [model.weight.tolist()] * me.size


@on_ranks([Job(2)])
def test_the_warning_of_a_missing_broadcast_hides_no_later_drift(me: Rank) -> None:
    torch.manual_seed(me.rank)
    with scripted({}):
        with warned(me, "began training with different weights"):
            with mock.patch.object(hvd, "broadcast_parameters"):
                model, optimizer = wrapped()
            train(model, optimizer, steps=8)
        with warned(me, "still had different weights", "has merged"):
            model.weight.data += me.rank
            train(model, optimizer, steps=PERIOD)


@on_ranks([Job(2)])
def test_an_all_reduce_with_the_scripts_compression_is_not_called_exact(me: Rank) -> None:
    with slow_link(1.0, 0.0), mock.patch.object(HostReduction, "library", return_value=None):
        model, optimizer = wrapped(compression=hvd.Compression.fp16)
        train(model, optimizer, steps=16)
    assert optimizer.gossip.choice.baseline == "the all-reduce in fp16"


@on_ranks([Job(2)])
def test_an_optimizer_whose_rate_cannot_be_corrected_forbids_gossip(me: Rank) -> None:
    with warned(me):
        model, optimizer = wrapped(torch.optim.Rprop)
        train(model, optimizer, steps=3)
    assert "learning rate of Rprop" in optimizer.gossip._model.factory.evidence.against_gossip


@on_ranks([Job(2)])
def test_the_figures_are_those_of_the_optimizers_step_if_each_pass_is_a_round(me: Rank) -> None:
    choices = []
    for passes in (1, 2):
        with slow_link(1.0, 0.0):
            model, optimizer = wrapped()
            train(model, optimizer, steps=16, passes=passes)
        choices.append(optimizer.gossip.choice)
    assert choices[1].step == pytest.approx(2 * choices[0].step)

"""A job finds out that its all-reduce has too few bits, also late in the run."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

import torch
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from torch import nn
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.auto.findings import QUANTIZATION_ERROR
from gossip_hvd.auto.guards.quantization_error import PERIOD


class Regression:
    """From the step ``raw_from`` on, every 16th input is 100 times as large as the others."""

    def __init__(self, me, raw_from=0, kind=torch.optim.Adam, loss_factor=1.0, **options):
        torch.manual_seed(0)
        self.me, self.raw_from, self.loss_factor, self.steps = me, raw_from, loss_factor, 0
        self.model = nn.Linear(128, 64, bias=False)
        self.model.weight.data[:, ::16] /= 100
        optimizer, named = kind(self.model.parameters(), 1e-6), self.model.named_parameters()
        self.optimizer = hvd.DistributedOptimizer(optimizer, named, **options)
        torch.manual_seed(1 + me.rank)

    def train(self, steps):
        for _ in range(steps):
            inputs, self.steps = torch.randn(16, 128), self.steps + 1
            inputs[:, ::16] *= 100 if self.steps > self.raw_from else 1
            self.optimizer.zero_grad()
            errors = self.model(inputs) - torch.randn(16, 64)
            (self.loss_factor * errors.square().mean()).backward()
            self.optimizer.step()
            self.me.settle()  # The samples have arrived by the next step.

    @contextmanager
    def findings(self):
        """Yield a list that gets the findings of too few bits, on rank 0."""
        tuner, found = self.optimizer.gossip._model.engine.tuner, []

        def record(finding):
            if finding.topic == QUANTIZATION_ERROR and finding.reason:
                found.append(finding)
            return True

        with mock.patch.object(tuner, "take_finding", record):
            yield found


@on_ranks([Job(2)])
def test_fixed_options_get_a_warning_whose_remedy_works(me: Rank) -> None:
    with warned(me, "too coarse for this model", "in 4.5 bits a value", "Add normalize=True, or"):
        Regression(me, recipe="accurate", bits=4).train(8)
    with warned(me):
        Regression(me, recipe="accurate", bits=4, normalize=True).train(10)
        Regression(me, recipe="accurate", levels=5).train(10)
        Regression(me, kind=torch.optim.SGD, recipe="accurate", bits=4).train(10)


@on_ranks([Job(2)])
def test_one_sample_judges_all_candidates_for_as_long_as_the_job_runs(me: Rank) -> None:
    with scripted({1: "allreduce"}), warned(me):
        run = Regression(me, raw_from=20, method="auto")
        with run.findings() as found:
            run.train(20)
            assert not found
            run.train(4 * PERIOD)
    too_coarse = set(found[-1].too_coarse if found else ())
    assert me.rank or "accurate-4" in too_coarse
    assert "five-levels" not in too_coarse


@on_ranks([Job(2)])
def test_gradients_that_vanish_in_fp16_are_found_under_the_host_library(me: Rank) -> None:
    for loss_factor, expected in ((1.0, []), (1e-6, [("host-fp16",)])):
        with scripted({1: "host-fp16"}):
            run = Regression(me, raw_from=100, loss_factor=loss_factor, method="auto")
            with run.findings() as found:
                run.train(10)
        assert me.rank or [finding.too_coarse for finding in found] == expected

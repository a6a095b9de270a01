"""A script that changes only its import gets Horovod's model, and learns what the job has saved."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from unittest import mock

import horovod.torch as horovod
import pytest
import torch
from gpu.stand_in import a_card
from installed import needs
from launch import launch
from rank import Rank
from ranks import Job, on_ranks
from slow_link import slow_link
from torch import nn
from torch.nn.utils import parameters_to_vector
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.auto.candidates import ALL_REDUCES, LOSSY
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.buffer.device import DeviceStep

pytestmark = pytest.mark.default_method


class Training:
    def __init__(self, me, library=hvd, width=16, device="cpu", **options):
        torch.manual_seed(0)
        layers = nn.Linear(8, width), nn.Tanh(), nn.Linear(width, 2)
        self.me, self.model, self.device = me, nn.Sequential(*layers).to(device), device
        adam = torch.optim.Adam(self.model.parameters(), 0.01)
        self.optimizer = library.DistributedOptimizer(
            adam, self.model.named_parameters(), **options
        )
        self.parts = {"model": self.model, "optimizer": self.optimizer}
        self.random = torch.Generator().manual_seed(me.rank)

    def train(self, steps):
        for _ in range(steps):
            x = torch.randn(8, 8, generator=self.random).to(self.device)
            self.optimizer.zero_grad()
            (self.model(x) - x[:, :2]).square().mean().backward()
            self.optimizer.step()
        return self

    @property
    def weights(self):
        return parameters_to_vector(self.model.parameters()).detach().cpu()

    @property
    def is_one_model(self):
        return len(set(self.me.gather(self.weights.numpy().tobytes()))) == 1

    @property
    def evidence(self):
        return self.optimizer.gossip._model.factory.evidence


@on_ranks([Job(3), Job(3, "auto", 2)])
def test_without_a_method_the_model_is_horovods(me: Rank) -> None:
    expected = Training(me, horovod).train(7).weights
    with warned(me):
        run = Training(me).train(7)
    assert run.is_one_model
    torch.testing.assert_close(run.weights, expected)
    assert run.evidence.known.forbids_gossip
    assert not run.evidence.found.forbids_gossip, "method='auto' may go on from its checkpoint"


@needs("triton", "3.0", "the kernels of the all-reduce")
@pytest.mark.large_model
@on_ranks([Job(2), Job(4, "auto", 2)])
def test_on_a_gpu_and_a_slow_link_it_quantizes_in_its_kernels(me: Rank) -> None:
    def trained(device):
        # On a GPU, events time the steps under Horovod's all-reduce.
        with slow_link(1.0, 12.0), mock.patch.object(DeviceStep, "seconds", return_value=(1, 12)):
            run = Training(me, width=256, device=device)
            for _ in range(4 * TRIAL):
                run.train(1)
                me.settle()  # The samples of the checks have arrived by the next step.
                if run.optimizer.gossip.method.needs.quantized:
                    return run.train(3)
        raise AssertionError("it never quantizes")

    expected = trained("cpu").weights
    with a_card() as device:
        run = trained(device)
    assert type(run.optimizer.gossip._model.engine.ctx.all_reducer.stages).__name__ == "GpuStages"
    assert run.is_one_model
    assert torch.equal(run.weights, expected) or torch.cuda.is_available()


@on_ranks([Job(3), Job(3, "node")])
def test_a_checkpoint_of_gossip_opens_with_its_replicas_merged(me: Rank) -> None:
    for options in ({}, {"timing": "delayed"}):
        path = me.new_path()
        old = Training(me, method="crossover", **options).train(5)
        assert not old.is_one_model
        hvd.save_checkpoint(path, **old.parts)
        hvd.average_parameters(old.model)
        new = Training(me)
        hvd.restore(path, **new.parts)
        torch.testing.assert_close(new.weights, old.weights)
        for _ in range(4):
            assert new.is_one_model
            assert new.optimizer.gossip.method.needs.replicated
            new.train(1)
        assert new.optimizer.gossip.round == 9


@on_ranks([Job(2)])
def test_the_variable_keeps_the_baseline_or_says_why_not(me: Rank) -> None:
    with mock.patch.dict(os.environ, GOSSIP_HVD_METHOD="baseline"):
        with warned(me):
            evidence = Training(me).train(1).evidence
        assert evidence.known.ruled_out == {*LOSSY, *ALL_REDUCES}
        assert not evidence.found.ruled_out
        with warned(me, "GOSSIP_HVD_METHOD=baseline has no effect"):
            Training(me, method="crossover", lr_correction=False)


STOPS_BY_ITS_OWN_LOSS = """
import time, torch, gossip_hvd.torch as hvd

def main():
    hvd.init()
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.ReLU(), torch.nn.Linear(256, 4))
    held_out = torch.randn(64, 64)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.05))
    torch.manual_seed(hvd.rank())
    for step in range(40):
        time.sleep(0.01)
        x = torch.randn(32, 64)
        optimizer.zero_grad()
        (model(x) - x[:, :4]).square().mean().backward()
        optimizer.step()
        loss = (model(held_out) - held_out[:, :4]).square().mean().item()
        assert len(set(hvd.allgather_object(loss))) == 1

main()
"""


@pytest.mark.slow
def test_on_a_slow_link_all_ranks_agree_and_the_job_says_what_it_has_saved(tmp_path):
    environ = {"GOSSIP_HVD_EMULATE_LINK": "4mbit", "GOSSIP_HVD_OBSERVE": f"{tmp_path}"}
    done = launch(STOPS_BY_ITS_OWN_LOSS, 3, environ=environ, limit=120)
    assert done.code == 0, done.text
    last = re.search(r"he job has ended with the .*all-reduce.* It has saved about .*\.", done.err)
    assert last, done.text
    subprocess.run([sys.executable, "-m", "gossip_hvd", "report", f"{tmp_path}"], check=True)
    report = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert last[0] in report
    assert "Try " not in report

"""A quantized step makes few calls, and survives a rollback and pruning, also on a GPU."""

from __future__ import annotations

import copy
import statistics
import sys
import threading
from unittest import mock

import pytest
import torch
from gpu.stand_in import a_card
from rank import Rank
from ranks import Job, on_ranks
from test_torch_device import CPU, Nodes
from test_torch_step_cost import Calls, distributed, step

from benchmarks.race.thin_models import ThinResNet
from gossip_hvd.methods import Crossover
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.transport.estimator import LinkEstimator

pytestmark = pytest.mark.large_model


@pytest.mark.extended
@on_ranks([Job(2)])
def test_an_int4_step_of_161_tensors_makes_at_most_5000_calls(rank: Rank) -> None:
    def fast_link(self, *_, **__):  # On a busy machine it would seem slow, and get small messages.
        self.rate = 1e8

    model, calls, counts = ThinResNet(16), Calls(), []
    threading.setprofile(calls.profile)
    sys.setprofile(calls.profile)
    try:
        plain = torch.optim.SGD(model.parameters(), 1e-9, 0.9)
        optimizer = distributed(model, plain, wire_dtype="int4")
        with mock.patch.object(LinkEstimator, "note_arrival", fast_link):
            for _ in range(14):
                calls.counts.clear()
                if step(model, optimizer):
                    counts.append(sum(calls.counts))
    finally:
        threading.setprofile(None)
        sys.setprofile(None)
    assert len(counts) > 7
    # In about half of the first steps, the ranks also compare their gradients and weights.
    assert 2000 < statistics.quantiles(counts)[0] <= 5000, counts


@on_ranks([Job(2)])
def test_loaded_and_pruned_weights_get_nothing_from_earlier_rounds(rank: Rank) -> None:
    def train(steps, scale=1.0):
        for _ in range(steps):
            optimizer.zero_grad()
            (model.weight * torch.randn(40, 40, generator=data) * scale).sum().backward()
            optimizer.step()

    for timing in "backward", "delayed":
        torch.manual_seed(0)
        model, data = torch.nn.Linear(40, 40, False), torch.Generator().manual_seed(rank.rank)
        plain = torch.optim.SGD(model.parameters(), 1e-3)
        optimizer = distributed(model, plain, wire_dtype="int4", timing=timing)
        train(4)
        good = copy.deepcopy(model.state_dict())
        train(1, 1e4 * rank.rank)
        model.load_state_dict(good)
        train(3)
        assert (model.weight - good["weight"]).abs().max() < 0.015, timing
        mask = torch.rand(40, 40) < 0.2
        model.weight.data *= mask
        train(3, mask)
        optimizer.gossip.drain()
        assert torch.equal(model.weight != 0, mask), timing


@pytest.mark.parametrize("timing", ["atc", "awc"])
def test_a_rollback_and_pruning_on_a_gpu_are_as_on_the_cpu(timing: str) -> None:
    def train(nodes):
        engines, saved = nodes.sim.engines, []
        weights = [slots[WEIGHTS][3] for slots in nodes.slots]
        for t in range(9):
            nodes.sim.run([ops for engine in engines if (ops := engine.reduced()) is not None])
            for rank, (engine, weight) in enumerate(zip(engines, weights, strict=True)):
                engine.before_step()
                update = torch.rand(
                    len(weight), generator=torch.Generator().manual_seed(9 * rank + t)
                )
                update[::2] *= t < 7
                weight += update.to(weight) * (1e4 if (t, rank) == (3, 1) else 1)
            nodes.sim.run([engine.after_step() for engine in engines])
            saved.append([weight.clone() for weight in weights])
            for weight, good in zip(weights, saved[min(t, 2)], strict=True):
                if t == 3:
                    weight.copy_(good)
                elif t == 6:
                    weight[::2] = 0
        nodes.sim.drain()
        return torch.stack(weights).cpu()

    options = {"node_size": 1, "wire_dtype": "int4"}
    expected = train(Nodes(CPU, Crossover(), timing, **options))
    with a_card() as device:
        nodes = Nodes(device, Crossover(), timing, **options)
    assert nodes.sim.engines[0].device is not None
    found = train(nodes)
    torch.testing.assert_close(found, expected)
    assert not found[:, ::2].any()
    assert found.max() < 9

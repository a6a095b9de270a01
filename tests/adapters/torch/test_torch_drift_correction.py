"""``drift_correction`` under PyTorch, on real ranks."""

from __future__ import annotations

import copy
import tempfile

import numpy as np
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import Crossover
from gossip_hvd.methods.plan import GRADIENTS, VARIANCE, WEIGHTS
from gossip_hvd.simulate import VectorSimulation
from gossip_hvd.tools.simulation.lr_correction import SimulatedCorrection
from gossip_hvd.tools.simulation.optimizers import AdamW

SIZE = 1024


def made(kind=torch.optim.AdamW, arguments=None, **options):
    model = torch.nn.ParameterList([torch.zeros(SIZE)])
    optimizer = kind(model.parameters(), lr=0.01, **arguments or {})
    options = {"timing": "delayed", "drift_correction": True, **options}
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)


def gradients(step):
    return np.random.default_rng(step).normal(0.3, 1, (2, SIZE)).astype(np.float32)


def train(model, optimizer, steps, scale=1.0):
    for step in steps:
        optimizer.zero_grad()
        (model[0] * torch.from_numpy(gradients(step)[hvd.rank()]) * scale).sum().backward()
        optimizer.step()


def simulated(steps, **options):
    slots = GRADIENTS, VARIANCE
    simulation = VectorSimulation.of_vector(2, Crossover(), SIZE, slots=slots, **options)
    x, gradient, second = (torch.from_numpy(simulation.values(s)) for s in (WEIGHTS, *slots))
    x.grad, optimizer = gradient, torch.optim.AdamW([x], lr=0.01)
    first = torch.zeros_like(x)
    optimizer.state[x] = {"step": torch.zeros(()), "exp_avg": first, "exp_avg_sq": second}
    for step in range(steps):
        simulation.train(lambda _, step=step: gradients(step), lambda _: optimizer.step())
    return x[hvd.rank()], second[hvd.rank()]


@on_ranks([Job(2)])
def test_a_job_has_the_bits_of_the_simulation_also_after_a_checkpoint(rank: Rank) -> None:
    for how in {"timing": "delayed", "wire_dtype": "int4"}, {"timing": "backward"}:
        model, optimizer = made(**how)
        train(model, optimizer, range(5))
        with tempfile.TemporaryDirectory() as mine:
            folder = hvd.broadcast_object(mine)
            hvd.save_checkpoint(folder, model=model, optimizer=optimizer)
            optimizer.gossip.drain()
            model, optimizer = made(**how)
            hvd.restore(folder, model=model, optimizer=optimizer)
            rank.settle()
        train(model, optimizer, range(5, 10))
        weights, second = simulated(10, drift_correction=True, **how)
        assert torch.equal(model[0], weights), how
        assert torch.equal(optimizer.state[model[0]]["exp_avg_sq"], second), how
        assert not torch.equal(weights, simulated(10, **how)[0])
        optimizer.gossip.drain()


def simulated_factors(steps, start):
    adam, how = AdamW(), {"timing": "delayed", "drift_correction": True}
    simulation = VectorSimulation.of_vector(2, Crossover(), SIZE, slots=adam.slots, **how)
    simulation.values()[...] = start
    correction = SimulatedCorrection(
        simulation.layout, {"weights": (SIZE,)}, adam, (), is_limited=True
    )
    for step in range(steps):

        def local_step(arrays, step=step):
            before = [correction.sample(arrays[slot]) for slot in (GRADIENTS, WEIGHTS)]
            adam.lr_factor = correction.factor
            adam.step(arrays, 0.01 * correction.factor)
            correction.end_step(step + 1, *before, arrays)

        simulation.train(lambda _, step=step: gradients(step), local_step)
        yield correction.factor


@on_ranks([Job(2)])
def test_it_limits_the_factor_of_lr_correction_only_while_steps_are_long(rank: Rank) -> None:
    def factors(start, kind=torch.optim.AdamW, **options):
        model, optimizer = made(kind, lr_correction=True, **options)
        model[0].data.fill_(start)
        found = []
        for step in range(12):
            train(model, optimizer, [step])
            found.append(optimizer.gossip.lr_factor)
        optimizer.gossip.drain()
        return found

    unlimited = factors(0.1, drift_correction=False)
    assert min(unlimited[3:]) > 1.25
    assert factors(10.0) == pytest.approx(unlimited, abs=0.011)
    assert factors(0.05) == [1] * 12
    limited = factors(0.15)
    assert any(1 < ours < full - 0.05 for ours, full in zip(limited, unlimited, strict=True))
    assert limited == pytest.approx([*simulated_factors(12, 0.15)], abs=0.011)
    assert factors(0.1, torch.optim.RMSprop, timing="blocking") == [1] * 12


@on_ranks([Job(2)])
def test_loaded_and_pruned_weights_get_nothing_from_earlier_steps(rank: Rank) -> None:
    model, optimizer = made(torch.optim.SGD, {"momentum": 0.9}, wire_dtype="int4")
    train(model, optimizer, range(4))
    good = copy.deepcopy(model.state_dict()), copy.deepcopy(optimizer.state[model[0]])
    train(model, optimizer, [4], 1e4 * rank.rank)
    model.load_state_dict(good[0])
    optimizer.state[model[0]] = good[1]
    train(model, optimizer, range(3))
    assert (model[0] - good[0]["0"]).abs().max() < 1
    mask = torch.arange(SIZE) % 5 == 0
    model[0].data.mul_(mask)
    good[1]["momentum_buffer"].mul_(mask)
    train(model, optimizer, range(3), mask)
    optimizer.gossip.drain()
    assert torch.equal(model[0] != 0, mask)


@on_ranks([Job(2)])
def test_where_it_has_no_effect_it_says_so(rank: Rank) -> None:
    cases = {
        "with method 'sgp'": {"method": "sgp"},
        "needs Adam": {"kind": torch.optim.SGD},
    }
    for text, how in cases.items():
        with warned(rank, "drift_correction has no effect", text):
            model, optimizer = made(**how)
            train(model, optimizer, [0])
            optimizer.gossip.drain()
    with pytest.raises(ConfigError, match="drift_correction with staleness=1"):
        made(staleness=1)
    with pytest.raises(ConfigError, match="expected True or False"):
        made(drift_correction=0.9)

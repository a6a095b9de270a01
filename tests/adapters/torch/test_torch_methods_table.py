"""Every method of ``rows.py`` with PyTorch's optimizers, on real ranks.

The adapter passes learning rates, losses and the optimizers' states to the methods. The weights
must be equal to those of the simulator with the same gradients.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import pytest
import torch
from installed import needs
from rank import Rank
from ranks import Job, on_ranks
from rows import (
    BETA2,
    COLUMNS,
    EPSILON,
    MU,
    ROWS,
    SEED,
    SHAPE,
    SLOTS,
    Quadratic,
    Row,
    cases_on,
    losses_at,
    rate_at,
    sgd,
)

import gossip_hvd.torch as hvd
from gossip_hvd.methods.plan import GRADIENTS, MOMENTUM, VARIANCE, WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

pytestmark = pytest.mark.large_model

STEPS = 6
BLOCKS = {f"p{i}": block for i, (_, block) in enumerate(SHAPE)}
CUTS = np.cumsum([size for size, _ in SHAPE])[:-1]


def adam(rate: float, t: int) -> Callable[[Mapping[str, Any]], None]:
    """Adam as in PyTorch, with bias correction."""

    def step(slots: Mapping[str, Any]) -> None:
        g, v, s = slots[GRADIENTS], slots[MOMENTUM], slots[VARIANCE]
        v[...] = MU * v + (1 - MU) * g
        s[...] = BETA2 * s + (1 - BETA2) * g**2
        scale = np.sqrt(s) / np.sqrt(1 - BETA2 ** (t + 1)) + EPSILON
        slots[WEIGHTS][...] -= rate / (1 - MU ** (t + 1)) * v / scale

    return step


class Model(torch.nn.Module):
    """A model with the parameters of ``rows.py`` and a quadratic loss."""

    def __init__(self) -> None:
        super().__init__()
        start = torch.linspace(-1, 1, COLUMNS, dtype=torch.float64)
        for name, values in zip(BLOCKS, start.tensor_split(CUTS.tolist()), strict=True):
            self.register_parameter(name, torch.nn.Parameter(values.clone()))

    @property
    def flat(self) -> torch.Tensor:
        return torch.cat(list(self.parameters()))


def trained(me: Rank, row: Row, task: Quadratic, timing: str) -> tuple[Any, list[bytes]]:
    """Train; returns ``optimizer.gossip``, and this rank's weights after every step."""
    model = Model()
    if row.optimizer == "SGD":
        optimizer: Any = torch.optim.SGD(model.parameters(), 1.0, momentum=MU)
    else:
        optimizer = torch.optim.Adam(model.parameters(), 1.0, betas=(MU, BETA2), eps=EPSILON)
    optimizer = hvd.DistributedOptimizer(
        optimizer,
        model.named_parameters(),
        method=row.method,
        segments=BLOCKS.__getitem__,
        seed=SEED,
        timing=timing,
    )
    b, h = torch.tensor(task.b[me.node]), torch.tensor(task.h)
    seen = []
    for t in range(STEPS):
        optimizer.param_groups[0]["lr"] = rate_at(t)
        optimizer.zero_grad()
        optimizer.gossip.report_loss(losses_at(t, len(me.nodes))[me.node])
        (h / 2 * (model.flat - b) ** 2).sum().backward()
        optimizer.step()
        seen.append(model.flat.detach().numpy().copy())
    optimizer.gossip.drain()
    seen.append(model.flat.detach().numpy().copy())
    return optimizer.gossip, seen


def simulated(me: Rank, gossip: Any, row: Row, task: Quadratic, timing: str) -> list[Any]:
    """Train in the simulator; returns the weights of all nodes after every step."""
    layout = gossip.layout
    places = np.concatenate(
        [
            start // 8 + np.arange(field.size)
            for name in BLOCKS
            for field, start in zip(layout.fields, layout.offsets, strict=True)
            if field.name == name
        ]
    )
    cluster = Cluster.grouped(me.size, me.job.node_size).in_sites(me.nodes)
    sim = Simulation(cluster, gossip.method, layout, seed=SEED, slots=SLOTS, timing=timing)
    start = np.zeros(sim.values(0).size)
    start[places] = np.linspace(-1, 1, COLUMNS)
    sim.fill(np.tile(start, (len(me.nodes), 1)))

    def gradient(node: int, values: Any) -> Any:
        g = np.zeros_like(values)
        g[places] = task.of(node, values[places])
        return g * cluster.gradient_scale(node) if gossip.method.needs.replicated else g

    seen = []
    for t in range(STEPS):
        local = sgd(rate_at(t)) if row.optimizer == "SGD" else adam(rate_at(t), t)
        sim.train(gradient, local, rate_at(t), losses_at(t, len(me.nodes)))
        seen.append(sim.nodes()[:, places])
    sim.drain()
    seen.append(sim.nodes()[:, places])
    return seen


SITES = Job(3, sites="1;0,2")


@pytest.mark.extended(except_rows="3x1-node]")
@pytest.mark.release(except_rows="3x1-node]|4x2")
@on_ranks(
    [Job(1, "node"), Job(2, "node"), Job(2, "world"), Job(3, "node"), Job(4, "node", 2), SITES]
)
def test_every_method_trains_as_in_the_simulator(me: Rank) -> None:
    nodes = len(me.nodes)
    task = Quadratic.draw(nodes, 1.0)
    cases = cases_on(nodes, turn=me.size + (me.job.scope == "world"))
    real = [trained(me, ROWS[name], task, timing) for name, timing in cases]
    every = me.gather([seen for _, seen in real])
    for number in me.share(len(cases)):
        name, timing = cases[number]
        known = simulated(me, real[number][0], ROWS[name], task, timing)
        for node, ranks in enumerate(me.nodes):
            for rank in ranks:
                assert np.array_equal(every[rank][number], every[ranks[0]][number]), (name, rank)
            for t, row in enumerate(known):
                np.testing.assert_allclose(
                    every[ranks[0]][number][t],
                    row[node],
                    rtol=1e-11,
                    atol=1e-12,
                    err_msg=f"{name}, {timing}, step {t}, node {node}",
                )


@pytest.mark.extended
@on_ranks([Job(2, "node"), Job(2, "world")])
def test_decentralized_is_allreduce_at_first_and_then_stays_near_it(me: Rank) -> None:
    def path(dtype: torch.dtype = torch.float32, **options: str) -> Any:
        weight, seen = torch.nn.Parameter(torch.zeros(8, dtype=dtype)), []
        optimizer = torch.optim.SGD([weight], 0.01, momentum=0.9)
        hvd.DistributedOptimizer(optimizer, [("weight", weight)], **options)
        for _ in range(50):
            optimizer.zero_grad()
            ((1.0 + me.rank) * weight).sum().backward()
            optimizer.step()
            seen.append(weight.tolist())
        optimizer.gossip.drain()
        return np.array(seen)

    exact, found = path(method="allreduce"), path(recipe="decentralized", timing="awc")
    np.testing.assert_allclose(found[:25], exact[:25], rtol=1e-5)
    np.testing.assert_allclose(np.mean(me.gather(found), axis=0), exact, rtol=1e-5)
    # A node's own last step is 0.05 from the mean step; pull leaves 0.1 / 0.28 of it.
    assert 0.005 < np.abs(found[-1] - exact[-1]).max() < 0.03
    np.testing.assert_allclose(path(torch.bfloat16, recipe="decentralized"), exact, rtol=0.1)


@pytest.mark.extended(except_rows="4x2-node")
@needs("torch", "2.3", "a GradScaler for the CPU")
@on_ranks([Job(2, "node"), Job(2, "world"), Job(4, "node", 2)])
def test_accurate_sums_and_skips_an_overflow_as_allreduce_does(me: Rank) -> None:
    def end(**options: Any) -> Any:
        weight, scaler = torch.nn.Parameter(torch.zeros(3, 100)), torch.amp.GradScaler("cpu")
        optimizer = torch.optim.SGD([weight], 0.01, momentum=0.9)
        hvd.DistributedOptimizer(optimizer, [("weight", weight)], op=hvd.Sum, **options)
        for step in range(6):
            factor = 1e38 if (step, me.rank) == (2, 1) else 1.0 + me.rank
            optimizer.zero_grad()
            scaler.scale((factor * weight @ torch.linspace(1, 2, 100)).sum()).backward()
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 2.0**15
        return weight.detach().numpy()

    exact, found = end(method="allreduce"), end(recipe="accurate", bits=8)
    assert len(set(me.gather(found.tobytes()))) == 1
    assert 1e-4 < np.abs(found / exact - 1).max() < 0.02

"""``recipe="accurate"`` under AWC on real ranks: the simulator's bits, and unusual loops."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from gpu.stand_in import a_card
from installed import needs
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.split import Split
from gossip_hvd.methods import SplitAllReduce
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.simulate import VectorSimulation
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.torch.core.device.device_memory import memory_for
from gossip_hvd.torch.core.device.tensor_memory import field_of

SHAPES = ((48, 64), (32,), (64, 8, 3, 2))
OPTIONS = {"recipe": "accurate", "timing": "awc", "bits": 8, "warm_up": 2}
JOBS = [Job(2, "node"), Job(4, "world", 2)]


def wrapped(**options: Any) -> tuple[Any, Any]:
    model = torch.nn.ParameterList(torch.zeros(shape) for shape in SHAPES)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    return model, hvd.DistributedOptimizer(
        optimizer, model.named_parameters(), **OPTIONS, **options
    )


def gradients(node: int, step: int) -> list[torch.Tensor]:
    random = torch.Generator().manual_seed(100 * step + node)
    return [torch.rand(shape, generator=random) - 0.5 for shape in SHAPES]


def backward(model: Any, node: int, step: int, scale: Any = lambda loss: loss) -> None:
    scale(sum((p * g).sum() for p, g in zip(model, gradients(node, step), strict=True))).backward()


def train(me: Rank, model: Any, optimizer: Any, steps: range) -> None:
    for step in steps:
        optimizer.zero_grad()
        backward(model, me.node, step)
        optimizer.step()


def flat(tensors: Any) -> np.ndarray:
    return torch.cat([tensor.detach().flatten() for tensor in tensors]).numpy()


def mean(me: Rank, step: int) -> np.ndarray:
    return np.mean([flat(gradients(node, step)) for node in range(len(me.nodes))], axis=0)


@pytest.mark.extended(except_rows="2x1-node")
@on_ranks(JOBS)
def test_a_job_that_is_saved_and_resumed_has_the_bits_of_the_simulation(me: Rank) -> None:
    for progress in ("thread", "hooks"):
        model, optimizer = wrapped(progress=progress)
        train(me, model, optimizer, range(4))
        assert optimizer.gossip._model.engine.in_flight
        state, (other, resumed) = optimizer.gossip.state_dict(), wrapped(progress=progress)
        other.load_state_dict(model.state_dict())
        resumed.gossip.load_state_dict(state)
        train(me, other, resumed, range(4, 7))

        cluster, method = Cluster(tuple(map(tuple, me.nodes))), SplitAllReduce(8, warm_up=2)
        sim = VectorSimulation(cluster, method, optimizer.gossip.layout, timing="awc")
        for step in range(7):
            rows = np.array([flat(gradients(node, step)) for node in range(len(me.nodes))])
            sim.train(lambda _, rows=rows: rows, lambda _: None)
            sim.values()[...] -= sim.values(GRADIENTS)
        np.testing.assert_array_equal(flat(other), sim.values()[0])
        for one in (optimizer, resumed):
            one.gossip.close()


@on_ranks(JOBS[:1])
def test_gradients_that_are_accumulated_or_thrown_away_are_right(me: Rank) -> None:
    for accumulates in (True, False):
        (model, optimizer), expected = wrapped(), 0
        for step in range(0, 10, 2):
            optimizer.zero_grad()
            backward(model, me.node, step)
            if not accumulates:  # as a discriminator's from the generator's loss
                optimizer.zero_grad()
            backward(model, me.node, step + 1)
            optimizer.step()
            expected -= accumulates * mean(me, step) + mean(me, step + 1)
        np.testing.assert_allclose(flat(model), expected, atol=0.1)


@on_ranks(JOBS[:1])
def test_a_step_with_a_closure_belongs_to_the_closures_gradient(me: Rank) -> None:
    model, optimizer = wrapped()

    def closure(step: int) -> None:
        optimizer.zero_grad()
        backward(model, me.node, step)

    train(me, model, optimizer, range(3))
    optimizer.step(lambda: closure(3))
    train(me, model, optimizer, range(4, 5))
    assert optimizer.gossip._model.engine.in_flight
    backward(model, me.node, 5, lambda loss: 1000 * loss)  # as the first pass of SAM
    optimizer.step(lambda: closure(6))
    np.testing.assert_allclose(flat(p.grad for p in model), mean(me, 6), atol=0.02)


@needs("torch", "2.3", "a GradScaler for the CPU")
@on_ranks(JOBS[:1])
def test_an_overflow_on_one_node_makes_all_skip_one_step(me: Rank) -> None:
    (model, optimizer), scaler = wrapped(), torch.amp.GradScaler("cpu", init_scale=4.0)
    for step in range(8):
        optimizer.zero_grad()
        spoilt = float("inf") if (step, me.rank) == (4, 1) else 1.0
        backward(model, me.node, step, lambda loss, by=spoilt: scaler.scale(by * loss))
        scaler.step(optimizer)
        scaler.update()
        if step == 5:
            np.testing.assert_allclose(flat(p.grad for p in model), mean(me, 5), atol=0.02)
    assert scaler.get_scale() == 2
    assert np.isfinite(flat(model)).all()
    np.testing.assert_array_equal(*me.gather(flat(model)))


def test_a_field_has_the_axes_of_its_memory() -> None:
    kernel = torch.zeros(16, 8, 3, 5)
    assert field_of("", kernel.to(memory_format=torch.channels_last)).shape == (16, 3, 5, 8)
    assert field_of("", kernel[::2]).shape == (8, 8, 3, 5)
    assert field_of("", torch.zeros(4, 6, dtype=torch.complex64).T).shape == (4, 6, 2)


@pytest.mark.slow
def test_a_card_gets_the_gradients_of_the_cpu() -> None:
    def given(device: torch.device) -> np.ndarray:
        weights = [torch.zeros(shape, device=device) for shape in SHAPES]
        layout = Layout.blocks([field_of(f"{i}", weight) for i, weight in enumerate(weights)])
        memory = memory_for(SplitAllReduce(), layout, weights, [GRADIENTS], lambda *_: None)
        split = Split(layout, GRADIENTS, directions=4, warm_up=1)
        timely, late = np.zeros(split.timely_size, "f"), np.zeros(split.late_size, "f")
        for step in range(3):
            for weight, gradient in zip(weights, gradients(0, step), strict=True):
                weight.grad = gradient.to(device)
            memory.load([GRADIENTS])
            before = late.copy()
            split.take(memory, timely, late, stepped=True)
            split.give(memory, timely, before)
            split.complete(memory, late)
            memory.save([GRADIENTS])
        return flat(weight.grad.cpu() for weight in weights)

    expected = given(torch.device("cpu"))
    with a_card() as device:
        np.testing.assert_array_equal(given(device), expected)

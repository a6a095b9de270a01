"""Rounded gradients give Horovod's loss, whatever the scales of a model's tensors and its rate."""

from __future__ import annotations

from functools import partial
from itertools import pairwise

import horovod.torch as horovod
import numpy as np
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from slow_link import slow_link
from torch import nn
from warned import warned

import gossip_hvd.torch as hvd

pytestmark = [pytest.mark.default_method, pytest.mark.large_model]

STEPS, ROWS, INPUTS, OUTPUTS = 120, 64, 32, 16
OPTIMIZERS = {
    "SGD": torch.optim.SGD,
    "momentum": partial(torch.optim.SGD, momentum=0.9),
    "Adam": torch.optim.Adam,
    "RMSprop": torch.optim.RMSprop,
    "Adagrad": torch.optim.Adagrad,
}


class Fit(nn.Module):
    """A perceptron with three coefficients beside it; the labels have noise.

    Args:
        widths: of the hidden layers.
        raw: the size of every 16th input, and of the first coefficient's; these say nothing.
        gains: each layer's weights are stored so many times smaller.
    """

    def __init__(self, widths=(), raw=1.0, gains=(1.0,)):
        super().__init__()
        torch.manual_seed(0)
        self.sizes, self.truth = torch.ones(INPUTS), torch.randn(INPUTS, OUTPUTS) / INPUTS**0.5
        self.sizes[::16], self.truth[::16], self.gains = raw, 0, gains
        self.layers = nn.ModuleList(
            nn.Linear(*pair) for pair in pairwise([INPUTS, *widths, OUTPUTS])
        )
        self.coefficients = nn.Parameter(torch.zeros(3))
        self.layers[0].weight.data /= self.sizes
        for layer, gain in zip(self.layers, gains, strict=True):
            layer.weight.data /= gain

    def forward(self, seed, rows=ROWS):
        random = torch.Generator().manual_seed(seed)
        inputs = torch.randn(rows, INPUTS, generator=random) + 0.5
        labels = inputs @ self.truth + 0.5 * torch.randn(rows, OUTPUTS, generator=random)
        x = raw = inputs * self.sizes
        for i, (layer, gain) in enumerate(zip(self.layers, self.gains, strict=True)):
            x = layer(gain * (x.tanh() if i else x))
        return (x + (raw[:, :3] @ self.coefficients)[:, None] - labels).square().mean()

    def curvature(self):
        """Return the largest eigenvalue of the loss's Hessian."""
        weights = [*self.parameters()]
        gradient = torch.autograd.grad(self(0, 1024), weights, create_graph=True)
        vector = [torch.ones_like(one) for one in weights]
        for _ in range(20):
            vector = torch.autograd.grad(gradient, weights, vector, retain_graph=True)
            norm = sum(one.square().sum() for one in vector).sqrt()
            vector = [one / norm for one in vector]
        return norm.item()


def trained(me, library, model, kind, rate, steps=STEPS, **options):
    """Return the test loss after a run whose rate falls to zero in its second half."""
    optimizer = OPTIMIZERS[kind](model.parameters(), rate)
    optimizer = library.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = rate * min(1, 2 - 2 * step / steps)
        optimizer.zero_grad()
        model(1 + step * me.size + me.rank).backward()
        optimizer.step()
    return model(0, 4096).item()


def compare_a_drawn_job(me, seed):
    """After its first look at Horovod's all-reduce, the job takes the coarsest of two nodes."""
    random = np.random.default_rng(seed)
    kind, widths = [*OPTIMIZERS][seed % 5], random.integers(20, 70, random.integers(3)).tolist()
    is_linear = seed % 5 < 2
    raw = 10 ** random.uniform(0, 1 if is_linear else 3.5)
    build = partial(Fit, widths, raw, 10 ** random.uniform(-0.5, 0.5, 1 + len(widths)))
    edge = (3.8 if kind == "momentum" else 2) / build().curvature()
    rate = random.uniform(0.5, 0.9) * edge if is_linear else 10 ** random.uniform(-2.5, -2)
    expected = trained(me, horovod, build(), kind, rate)
    name = str(random.choice(["accurate-4", "normalized-4"]))
    with scripted({0: "host", 3: name}):
        found = trained(me, hvd, build(), kind, rate)
    assert found < 1.05 * expected or np.isnan(expected), (seed, kind, widths, raw, rate, name)


@on_ranks([Job(2)])
def test_drawn_jobs_end_with_horovods_loss(me: Rank) -> None:
    for seed in range(5):
        compare_a_drawn_job(me, seed)


@pytest.mark.release
@on_ranks([Job(2)])
def test_further_drawn_jobs_end_with_horovods_loss(me: Rank) -> None:
    """All 35 jobs would be too long for the time limit of one check."""
    for seed in range(5, 22):
        compare_a_drawn_job(me, seed)


@pytest.mark.release
@on_ranks([Job(2)])
def test_the_last_drawn_jobs_end_with_horovods_loss(me: Rank) -> None:
    for seed in range(22, 40):
        compare_a_drawn_job(me, seed)


@on_ranks([Job(2)])
def test_a_job_that_plain_bits_would_harm_finds_the_normalized_ones(me: Rank) -> None:
    """The link's time grows with the bytes of a harmed tensor."""
    torch.manual_seed(0)
    model = nn.Linear(256, 64, bias=False)
    optimizer = torch.optim.Adam(model.parameters(), 1e-6)
    sizes = torch.tensor([100.0] + [1.0] * 15).repeat(16)

    def transfer(_):
        chosen, model = optimizer.gossip._model.tuner, optimizer.gossip._model
        if not chosen.error_check.exact:
            return 12.0
        return 12.0 * (1 + 32 / model.method.bits_per_value)

    with slow_link(1.0, transfer):
        hvd.DistributedOptimizer(optimizer, model.named_parameters())
        torch.manual_seed(1 + me.rank)
        for _ in range(40):
            optimizer.zero_grad()
            (
                model(torch.randn(16, 256) * sizes) - 100 * torch.randn(16, 64)
            ).square().mean().backward()
            optimizer.step()
    assert optimizer.gossip.choice.name == "normalized-4"
    assert not optimizer.gossip._model.tuner.error_check.exact


@on_ranks([Job(2)])
def test_raw_inputs_harm_only_named_bits_which_get_a_warning(me: Rank) -> None:
    run = partial(trained, kind="Adam", rate=0.01)
    expected = run(me, horovod, Fit(raw=1000))
    with scripted({0: "accurate-4"}), warned(me):
        assert run(me, hvd, Fit(raw=1000)) < 1.03 * expected
    with warned(me, "too coarse for this model", "'layers.0.weight'", "add normalize=True"):
        assert run(me, hvd, Fit(raw=1000), recipe="accurate", bits=4) > 1.2 * expected
    with warned(me):
        run(me, hvd, Fit(raw=100), steps=10, recipe="accurate", bits=4, normalize=True)
        run(me, hvd, Fit(raw=100), steps=10, recipe="accurate", levels=5)
        trained(me, hvd, Fit(raw=100), "SGD", 1e-6, steps=10, recipe="accurate", bits=4)

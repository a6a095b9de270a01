"""Small jobs whose gradients differ in how well they bear quantization; all data are synthetic."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss


class Job(NamedTuple):
    """A new model, the loss of a new batch of so many rows, and its optimizer's class and rate."""

    model: nn.Module
    loss: Callable[[int], torch.Tensor]
    optimizer: Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer] = partial(
        torch.optim.Adam, lr=3e-3
    )


def linear_fit(scale: float, noise: float, large: slice = slice(0, 96, 16)) -> Job:
    """The ``large`` features are ``scale`` times as large as the others, and say nothing."""
    sizes, truth = torch.ones(96), torch.randn(96, 96) / 96**0.5
    sizes[large], truth[large] = scale, 0
    model = nn.Linear(96, 96, bias=False)
    nn.init.zeros_(model.weight)

    def loss(rows: int) -> torch.Tensor:
        x = torch.randn(rows, 96) * sizes
        return mse_loss(model(x), x @ truth + noise * torch.randn(rows, 96))

    return Job(model, loss)


def perceptron(scale: float, noise: float) -> Job:
    """A small first layer reads features of unequal sizes, and large layers follow."""
    sizes, teacher = torch.ones(16), torch.randn(16, 4) / 4
    sizes[0] = scale
    first = nn.Linear(16, 32)
    first.weight.data /= sizes
    hidden = nn.Linear(32, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 4)
    model = nn.Sequential(first, nn.ReLU(), *hidden)

    def loss(rows: int) -> torch.Tensor:
        x = torch.randn(rows, 16)
        return mse_loss(model(x * sizes), (x @ teacher).tanh() + noise * torch.randn(rows, 4))

    return Job(model, loss, partial(torch.optim.Adam, lr=1e-3))


def rare_experts() -> Job:
    """Each row goes to one of twelve matrices; the last gets one row in two hundred."""
    experts = nn.ModuleList(nn.Linear(32, 32, bias=False) for _ in range(12))
    truth, shares = torch.randn(12, 32, 32) / 32**0.5, 0.67 ** torch.arange(12)

    def loss(rows: int) -> torch.Tensor:
        x, chosen = torch.randn(rows, 1, 32), torch.multinomial(shares, rows, replacement=True)
        weights = torch.stack([expert.weight for expert in experts.children()])
        return mse_loss(x @ weights[chosen], x @ truth[chosen] + 0.1 * torch.randn(rows, 1, 32))

    return Job(experts, loss, partial(torch.optim.Adam, lr=1e-2))


def language_model() -> Job:
    """A transformer layer predicts a Markov chain whose words have Zipf's frequencies."""
    layer = nn.TransformerEncoderLayer(32, 2, 64, 0.0, batch_first=True)
    model = nn.ModuleList([words := nn.Embedding(256, 32), layer, head := nn.Linear(32, 256)])
    following = (2 * torch.randn(256, 256) - torch.arange(1, 257).log()).softmax(1)
    text = [torch.zeros(4096, 1, dtype=torch.long)]
    for _ in range(10):
        text.append(torch.multinomial(following[text[-1][:, 0]], 1))
    lines, mask = torch.cat(text[2:], 1), nn.Transformer.generate_square_subsequent_mask(8)

    def loss(rows: int) -> torch.Tensor:
        some = lines[torch.randint(len(lines), (rows // 4,))]
        return cross_entropy(head(layer(words(some[:, :-1]), mask)).mT, some[:, 1:])

    return Job(model, loss)


def images() -> Job:
    """Two convolutions with batch norm tell ten noisy patterns apart, by SGD."""
    first = nn.Conv2d(3, 16, 3), nn.BatchNorm2d(16), nn.ReLU()
    second = nn.Conv2d(16, 16, 3), nn.BatchNorm2d(16), nn.ReLU()
    model = nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(64, 10))
    patterns = torch.randn(10, 3, 6, 6)

    def loss(rows: int) -> torch.Tensor:
        labels = torch.randint(10, (rows,))
        return cross_entropy(model(patterns[labels] + 3 * torch.randn(rows, 3, 6, 6)), labels)

    return Job(model, loss, partial(torch.optim.SGD, lr=0.05, momentum=0.9))


def autoencoder() -> Job:
    """Pixels whose sizes fall by a factor of 30 lie in a space of eight dimensions."""
    model = nn.Sequential(nn.Linear(64, 32), nn.Tanh(), nn.Linear(32, 64))
    basis = torch.randn(8, 64) * torch.logspace(0, -1.5, 64)[torch.randperm(64)] / 3

    def loss(rows: int) -> torch.Tensor:
        x = torch.randn(rows, 8) @ basis
        return mse_loss(model(x + 0.01 * torch.randn(rows, 64)), x)

    return Job(model, loss)


JOBS: dict[str, Callable[[], Job]] = {
    "linear fit, noisy labels": partial(linear_fit, 1, 0.3),
    "the same, some features × 30": partial(linear_fit, 30, 0.3),
    "the same, × 300": partial(linear_fit, 300, 0.3),
    "the same, × 3,000": partial(linear_fit, 3000, 0.3),
    "some features × 300, without noise": partial(linear_fit, 300, 0),
    "four neighbouring features × 300": partial(linear_fit, 300, 0.3, slice(4)),
    "perceptron, noisy labels": partial(perceptron, 1, 0.1),
    "the same, one feature × 300": partial(perceptron, 300, 0.1),
    "the same, one feature × 3,000": partial(perceptron, 3000, 0.1),
    "language model": language_model,
    "linear fit without noise": partial(linear_fit, 1, 0),
    "the same, some features × 100": partial(linear_fit, 100, 0),
    "perceptron without noise": partial(perceptron, 1, 0),
    "the same, one feature × 30": partial(perceptron, 30, 0),
    "rare experts": rare_experts,
    "images, batch norm, SGD": images,
    "autoencoder": autoencoder,
}
"""The jobs by which the check's limits were set; those of ``benchmarks.kinds`` were not."""

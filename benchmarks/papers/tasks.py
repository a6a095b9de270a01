"""What PyTorch's entrants train: a ResNet or a perceptron on images, and a transformer on text."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.papers.entrants import (
    BATCH,
    BERT_BATCH,
    BERT_DECAY,
    BERT_RATE,
    BERT_VOCABULARY,
    LEARNING_RATE,
    MOMENTUM,
    PERCEPTRON_RATE,
    WEIGHT_DECAY,
)


def convolution(inputs: int, outputs: int, size: int = 3, stride: int = 1) -> nn.Module:
    """Return a convolution with batch norm."""
    layer = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))


class Block(nn.Module):
    """A residual block, which halves the image if it doubles the channels."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.first = convolution(inputs, outputs, stride=stride)
        self.second = convolution(outputs, outputs)
        self.shortcut = convolution(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        """Add the two convolutions' output to their input."""
        return torch.relu(self.second(self.first(x).relu()) + self.shortcut(x))


def resnet8() -> nn.Module:
    """Return a ResNet with 78,000 weights, whose stem quarters the image as ResNet-50's does."""
    blocks = Block(16, 16), Block(16, 32), Block(32, 64)
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)
    stem = nn.Unflatten(1, (1, -1)), convolution(1, 16, 7, 4), nn.ReLU()
    return nn.Sequential(*stem, *blocks, *head)


class Residual(nn.Linear):
    """A linear layer of the activated input, which is added to the input."""

    def forward(self, x: Tensor) -> Tensor:
        """Add half of the layer's output, which keeps the sum small without a norm."""
        return x + super().forward(x.relu()) / 2


def perceptron() -> nn.Module:
    """Return eight linear layers with 52,000 weights, which need a fifth of the ResNet's time."""
    blocks = (Residual(48, 48) for _ in range(6))
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 48), *blocks, nn.ReLU(), nn.Linear(48, 10))


def bert() -> nn.Module:
    """Return the pretrained BERT; only this needs the extra ``transformers``."""
    from benchmarks.studies.bert import Guesser

    return Guesser(np.load(BERT_VOCABULARY))


def stretched_layers(model: nn.Module) -> list[nn.Module]:
    """Return the eight layers that sleep before their backward."""
    named = dict(model.named_modules())
    if "bert" in named:
        return [named["bert.embeddings"], *(named[key] for key in named if key.endswith("dense"))]
    convolutions = [one for one in model.modules() if isinstance(one, nn.Conv2d)]
    linear = [one for one in model.modules() if isinstance(one, nn.Linear)]
    return [*(one for one in convolutions if one.kernel_size != (1, 1)), *linear]


class Task(NamedTuple):
    """A model, its optimizer, and the rows of a rank's batch."""

    model: Callable[[], nn.Module]
    optimizer: Callable[[Iterator[nn.Parameter]], torch.optim.Optimizer]
    batch: int


TASKS = {
    "images": Task(
        resnet8,
        partial(torch.optim.SGD, lr=LEARNING_RATE, momentum=MOMENTUM, weight_decay=WEIGHT_DECAY),
        BATCH,
    ),
    "perceptron": Task(
        perceptron, partial(torch.optim.SGD, lr=PERCEPTRON_RATE, momentum=MOMENTUM), BATCH
    ),
    "bert": Task(
        bert, partial(torch.optim.AdamW, lr=BERT_RATE, weight_decay=BERT_DECAY), BERT_BATCH
    ),
}

"""A small convolutional network for pictures of one channel, such as those of Fashion-MNIST."""

from __future__ import annotations

from torch import nn


def convolutional(side: int = 28, classes: int = 10) -> nn.Module:
    """Two convolutions that halve the picture, and a linear layer: 20,490 weights by default.

    Args:
        side: height and width of a picture, a multiple of 4; inputs have shape (batch, side, side).
        classes: number of labels.
    """
    return nn.Sequential(
        nn.Unflatten(1, (1, side)),
        nn.Conv2d(1, 16, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * (side // 4) ** 2, classes),
    )

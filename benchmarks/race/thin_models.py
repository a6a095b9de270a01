"""Models with the tensors of ResNet-50 and BERT, and next to no arithmetic.

Their step consists mostly of dispatching operations, as the step of a GPU's host process does.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import nn


def _convolution(inputs: int, outputs: int, kernel: int) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, kernel, padding=kernel // 2, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs))


class _Bottleneck(nn.Module):
    def __init__(self, inputs: int, width: int) -> None:
        super().__init__()
        self.residual = nn.Sequential(
            _convolution(inputs, width, 1),
            nn.ReLU(),
            _convolution(width, width, 3),
            nn.ReLU(),
            _convolution(width, 4 * width, 1),
        )
        self.shortcut = nn.Identity() if inputs == 4 * width else _convolution(inputs, 4 * width, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.relu(self.residual(x) + self.shortcut(x))


class ThinResNet(nn.Module):
    """ResNet-50's 161 tensors, on two images of four pixels; the real one has a width of 64."""

    clip: float | None = None

    def __init__(self, width: int) -> None:
        super().__init__()
        self.stem = _convolution(3, width, 7)
        self.blocks, channels = nn.Sequential(), width
        for stage, count in enumerate((3, 4, 6, 3)):
            for _ in range(count):
                self.blocks.append(_Bottleneck(channels, width << stage))
                channels = 4 * (width << stage)
        self.head = nn.Linear(channels, 10)
        self.batch = torch.randn(2, 3, 2, 2), torch.tensor([1, 2])

    def forward(self, images: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        features = self.blocks(self.stem(images)).mean((2, 3))
        return nn.functional.cross_entropy(self.head(features), labels)

    def optimizer(self) -> torch.optim.Optimizer:
        """Return SGD with momentum, in the implementation that a GPU uses."""
        return torch.optim.SGD(self.parameters(), 1e-3, 0.9, foreach=True)


class ThinBert(nn.Module):
    """BERT's 12 layers and 201 tensors, on two rows of four tokens; every step is clipped."""

    clip: float | None = 0.01

    def __init__(self, width: int) -> None:
        import transformers

        super().__init__()
        library: Any = transformers
        sizes = {"vocab_size": 1000, "hidden_size": width, "intermediate_size": 4 * width}
        config = library.BertConfig(num_attention_heads=2, **sizes)
        self.bert = library.BertForSequenceClassification(config)
        self.batch = torch.randint(1, 1000, (2, 4)), torch.tensor([0, 1])

    def forward(self, tokens: torch.Tensor, labels: torch.Tensor) -> Any:
        return self.bert(tokens, labels=labels).loss

    def optimizer(self) -> torch.optim.Optimizer:
        """Return AdamW, in the implementation that a GPU uses."""
        return torch.optim.AdamW(self.parameters(), 1e-6, foreach=True)

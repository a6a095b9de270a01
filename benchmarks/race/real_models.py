"""Models that really compute, with random weights and data; the forward pass returns the loss."""

from __future__ import annotations

from typing import Any

import torch


class RealModel(torch.nn.Module):
    """distilgpt2 on 2 × 128 tokens, or ResNet-50 on 8 images of 224 × 224 pixels."""

    def __init__(self, name: str, rank: int) -> None:
        import transformers

        super().__init__()
        library: Any = transformers
        torch.manual_seed(0)
        if name == "distilgpt2":
            self.model = library.GPT2LMHeadModel(library.GPT2Config(n_layer=6))
        else:
            self.model = library.ResNetForImageClassification(library.ResNetConfig(num_labels=1000))
        self._name, self._random = name, torch.Generator().manual_seed(rank)

    def forward(self, _: torch.Tensor) -> Any:
        if self._name == "distilgpt2":
            tokens = torch.randint(50257, (2, 128), generator=self._random)
            return self.model(tokens, labels=tokens).loss
        images = torch.randn(8, 3, 224, 224, generator=self._random)
        return self.model(images, labels=torch.randint(1000, (8,), generator=self._random)).loss

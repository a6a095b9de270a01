"""Models that have only the tensors of ResNet-50 or BERT-large, SHRINK² times smaller."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.real_size.shapes import resnet_50


def bert_large(shrink):
    width = 1024 // shrink
    norm, vocabulary, positions = [(width,)] * 2, 30522 // shrink, 512 // shrink
    square = [(width, width), (width,)]
    dense = [(4 * width, width), (4 * width,), (width, 4 * width), (width,)]
    embeddings = [(vocabulary, width), (positions, width), (2, width), *norm]
    return [embeddings, *[4 * square + norm + dense + norm] * 24, square]


SHAPES = {"resnet50": lambda shrink: resnet_50(64 // shrink), "bert": bert_large}


class Noisy(nn.Module):
    """Its gradients are normal noise, which differs between ranks and steps."""

    def __init__(self, blocks):
        super().__init__()
        self.blocks = nn.ModuleList(
            nn.ParameterList(0.02 * torch.randn(shape) for shape in block) for block in blocks
        )
        self._random = torch.Generator().manual_seed(1 + dist.get_rank())

    def forward(self, _):
        noise = (torch.randn(p.shape, generator=self._random) for p in self.parameters())
        return sum((p * one).sum() for p, one in zip(self.parameters(), noise, strict=True))

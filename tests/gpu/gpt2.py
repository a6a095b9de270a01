"""GPT-2's architecture in plain PyTorch; the defaults have 124 M weights in 148 tensors."""

from __future__ import annotations

import torch
from torch import nn


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.heads = max(1, width // 64)
        self.first, self.qkv = nn.LayerNorm(width), nn.Linear(width, 3 * width)
        self.out, self.second = nn.Linear(width, width), nn.LayerNorm(width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q, k, v = self.qkv(self.first(x)).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.down(nn.functional.gelu(self.up(self.second(x))))


class Gpt2(nn.Module):
    """With ``shrink`` every matrix has so many times fewer rows and columns; returns the loss."""

    def __init__(self, shrink: int = 1, layers: int = 12, words: int = 50257) -> None:
        super().__init__()
        width = 768 // shrink
        self.tokens = nn.Embedding(words * layers // 12 // shrink, width)
        self.places = nn.Embedding(1024 // shrink, width)
        self.h = nn.Sequential(*(Block(width) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        for table in (self.tokens, self.places):
            nn.init.normal_(table.weight, std=0.02)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        x = self.tokens(text[:, :-1]) + self.places.weight[: text.shape[1] - 1]
        logits = self.norm(self.h(x)) @ self.tokens.weight.T
        return nn.functional.cross_entropy(logits.flatten(0, 1), text[:, 1:].flatten())

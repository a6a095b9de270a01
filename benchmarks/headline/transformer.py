"""The model that the headline trains from scratch: it predicts the next character of a text."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn.functional import gelu, scaled_dot_product_attention

CHARACTERS, WIDTH, HEADS, LAYERS = 128, 96, 4, 2


class Transformer(nn.Module):
    """A decoder whose attention fades with distance (ALiBi; Press et al., arXiv 2108.12409).

    With learned positions so small a model would need minutes to beat a table of trigrams.
    """

    def __init__(self, context: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(CHARACTERS, WIDTH)
        self.layers = nn.ModuleList(Layer() for _ in range(LAYERS))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, CHARACTERS))
        distance = torch.arange(context)[:, None] - torch.arange(context)
        slopes = 2 * 4.0 ** -torch.arange(HEADS)
        bias = -slopes[:, None, None] * distance
        self._attention_bias = bias.masked_fill(distance < 0, -torch.inf)[None]

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        """Return scores of shape (batch × context, characters) for a text of (batch, context)."""
        x = self.embedding(text.int())
        for layer in self.layers:
            x = layer(x, self._attention_bias)
        scores: torch.Tensor = self.head(x).flatten(0, 1)
        return scores


class Layer(nn.Module):
    """Adds attention, and then two linear layers, to its input."""

    def __init__(self) -> None:
        super().__init__()
        self.before_attention = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.after_attention = nn.Linear(WIDTH, WIDTH)
        self.up = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH))
        self.down = nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, x: torch.Tensor, bias: torch.Tensor) -> torch.Tensor:
        """Transform vectors of shape (batch, context, width)."""
        q, k, v = self.before_attention(x).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = scaled_dot_product_attention(q, k, v, bias)
        x = x + self.after_attention(attended.transpose(1, 2).flatten(2))
        changed: torch.Tensor = x + self.down(gelu(self.up(x)))
        return changed

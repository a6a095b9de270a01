"""A small transformer that predicts the next character of a text."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn.functional import gelu, scaled_dot_product_attention


class Transformer(nn.Module):
    """A decoder as in GPT-2, with layer norms before attention and before the linear layers.

    Args:
        characters: number of different ones.
        context: length of the texts.
        width: of the vectors.
        heads: of the attention; they divide the width.
        layers: how many.

    Example:
        >>> import torch
        >>> from gossip_hvd.tools.torch_problems.transformer import Transformer
        >>> Transformer(characters=128, context=64)(torch.zeros(2, 64, dtype=torch.uint8)).shape
        torch.Size([128, 128])
    """

    def __init__(
        self, characters: int, context: int, width: int = 64, heads: int = 4, layers: int = 2
    ) -> None:
        super().__init__()
        self.characters = nn.Embedding(characters, width)
        self.places = nn.Parameter(0.02 * torch.randn(context, width))
        self.layers = nn.ModuleList(Layer(width, heads) for _ in range(layers))
        self.norm = nn.LayerNorm(width)
        self.scores = nn.Linear(width, characters)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        """Scores of the next character after each place.

        Args:
            text: characters as numbers, shape (batch, context), any integer dtype.

        Returns:
            Shape (batch × context, characters).
        """
        x = self.characters(text.int()) + self.places
        for layer in self.layers:
            x = layer(x)
        scores: torch.Tensor = self.scores(self.norm(x)).flatten(0, 1)
        return scores


class Layer(nn.Module):
    """Attention to the characters before, and two linear layers; both are added to the input."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self._heads = heads
        self.before_attention, self.before_linear = nn.LayerNorm(width), nn.LayerNorm(width)
        self.queries_keys_values = nn.Linear(width, 3 * width)
        self.after_attention = nn.Linear(width, width)
        self.wide, self.narrow = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Shapes (batch, context, width)."""
        parts = self.queries_keys_values(self.before_attention(x))
        q, k, v = parts.unflatten(2, (3, self._heads, -1)).permute(2, 0, 3, 1, 4)
        found = scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.after_attention(found.transpose(1, 2).flatten(2))
        changed: torch.Tensor = x + self.narrow(gelu(self.wide(self.before_linear(x))))
        return changed

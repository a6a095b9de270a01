"""The references of the rounded all-reduces, value by value; see ``reference.py``."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from reference import Dense, Matrix

from gossip_hvd.buffer.layout import Chunk, Field, Layout
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.compression.codec import key_of
from gossip_hvd.compression.rotated import STEPS, RotatedBlocks

H = np.array([[(-1.0) ** (i & j).bit_count() for j in range(128)] for i in range(128)])
ANGLES = 2 * np.arctan((np.arange(64) + 0.5) / 128)
COS, SIN = np.diag(np.cos(ANGLES)), np.diag(np.sin(ANGLES))
MIRROR = H @ np.block([[COS, SIN], [SIN, -COS]])
"""H G."""


def scrambled(number: int) -> int:
    """MurmurHash3's finaliser."""
    word = number % 2**32
    for shift, factor in ((16, 0x85EBCA6B), (13, 0xC2B2AE35)):
        word = (word ^ word >> shift) * factor % 2**32
    return word ^ word >> 16


def chance(number: int) -> float:
    """u in [0, 1)."""
    return (scrambled(number) >> 16) / 2**16


def rounded(values: Matrix, bits: int, key: int, block: int = 8) -> Matrix:
    """Q(x) = s ⌊x/s + u⌋, where x/s has 16 bits behind the point."""
    found: list[float] = []
    for some in values.astype(np.float32).reshape(-1, block).tolist():
        least = max(map(abs, some)) / (2 ** (bits - 1) - 1)
        s = 2.0 ** math.ceil(math.log2(max(least, 2.0**-111)))
        for x in some:
            found.append(s * math.floor(int(x / s * 2**16) / 2**16 + chance(key + len(found))))
    return np.array(found)


@dataclass
class RoundedAllReduce(Dense):
    """g ← Q((g_j + Σ_{i≠j} Q(g_i)) / n) in the columns whose owner is j."""

    bits: int = 7
    seed: int = 0
    owners: Sequence[int] = ()
    exact: Sequence[int] = ()  # the columns of scalars

    def reduce(self, G: Matrix) -> Matrix:
        if self.n == 1:
            return G
        owns = np.arange(self.n)[:, None] == np.array(self.owners)
        mean = np.where(owns, G, [self.Q(g, i) for i, g in enumerate(G)]).mean(axis=0)
        found = sum(owns[j] * self.Q(mean, j) for j in range(self.n))
        found[self.exact] = G[:, self.exact].mean(axis=0)
        return np.broadcast_to(found, G.shape)

    def Q(self, values: Matrix, node: int) -> Matrix:  # noqa: N802
        return rounded(values, self.bits, key_of(self.seed, self.t, node))


def rotated(values: Matrix, bits: int, key: int) -> Matrix:
    """Q(x) = S Rᵀ q for the values of one piece, with R as a matrix."""
    found = []
    for first in range(0, len(values), 128):
        x = values[first : first + 128].astype(np.float32).astype(float)
        words = [scrambled(key + first + lane) for lane in range(8)]
        D1, D2 = np.reshape([1 - 2 * (w >> bit & 1) for bit in range(32) for w in words], (2, 128))
        R = MIRROR * D2 @ (H * D1)[:, : len(x)]
        k, y = bits - (0 in x), R @ x
        step = float(STEPS[k - 1]) * math.sqrt(np.mean(y**2)) or 1.0
        q = (2 * np.floor(y / step) + 1).clip(1 - 2**k, 2**k - 1)
        S = float(np.array(x @ x / (y @ q or 1.0)).astype(dtype_of("bfloat16")))
        found += [*np.where(x, S * (R.T @ q), 0).astype(np.float32)]
    return np.array(found, float)


@dataclass
class RotatedAllReduce(Dense):
    """g ← Q_{k+1}((g_j + Σ_{i≠j} Q_k(g_i)) / n) in each piece (owner j, start, stop)."""

    bits: int = 4
    seed: int = 0
    pieces: Sequence[tuple[int, int, int]] = ()
    exact: Sequence[int] = ()

    def reduce(self, G: Matrix) -> Matrix:
        if self.n == 1:
            return G
        found, k = np.zeros_like(G), self.bits
        for j, start, stop in self.pieces:
            keys = [key_of(self.seed, self.t, i) + start for i in range(self.n)]
            sent = [g if i == j else self.Q(g, k, keys[i]) for i, g in enumerate(G[:, start:stop])]
            found[:, start:stop] = self.Q(np.mean(sent, axis=0), k + 1, keys[j])
        found[:, self.exact] = G[:, self.exact].mean(axis=0)
        return found

    def Q(self, x: Matrix, bits: int, key: int) -> Matrix:  # noqa: N802
        """The package's own: ``rotated`` has more digits, and may choose another level in a tie."""
        layout = Layout.blocks([Field("p", "float64", x.size, 8)])
        return RotatedBlocks(bits, layout, [Chunk(0, 0, 0, 8 * x.size, "float64")]).quantized(
            x, key
        )

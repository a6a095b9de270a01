"""PowerSGD and SparseLoCo for simulated nodes, as wrappers of their optimizer.

Both are written from their papers, and are given a number of bits that a node may send for each
weight and step. Their bytes are computed, since nothing is packed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.tools.simulation.optimizers import Optimizer

BLOCK = 4096


class PowerSGD(Optimizer):
    """M ← ḡ + e ; P ← orthonormal(M Q) ; Q ← Mᵀ P ; e ← M − P Qᵀ ; the gradient is P Qᵀ.

    Vogels et al., 2019 (arXiv 1905.13727). The rule is linear, so the mean of the nodes' errors is
    all that matters. Vectors travel whole, as in PyTorch's hook. If an exchange takes more bits
    than a step may, gradients are accumulated over several steps.

    Args:
        inner: the user's optimizer.
        tensors: gives the tensors of flat rows, as views.
        weights: of all nodes, shape (nodes, elements).
        bits: that a node may send for each weight and step.
        rank: of P and Q.

    Attributes:
        sent: bytes of one node so far.
    """

    def __init__(
        self,
        inner: Optimizer,
        tensors: Callable[[Array], Mapping[str, Array]],
        weights: Array,
        bits: float,
        rank: int,
    ) -> None:
        nodes, elements = weights.shape
        self._inner, self._steps, self.sent = inner, 0, 0.0
        self._error, self._mean = np.zeros((2, 1, elements), np.float32)
        self._matrices = [
            (error.reshape(error.shape[1], -1), mean.reshape(error.shape[1], -1))
            for error, mean in zip(*(tensors(a).values() for a in (self._error, self._mean)))  # noqa: B905
        ]
        random = np.random.default_rng(0)
        self._bases = [random.normal(size=(m.shape[1], rank)) for m, _ in self._matrices]
        values = sum(min(m.size, rank * sum(m.shape)) for m, _ in self._matrices)
        self._bytes = 8 * values * (nodes - 1) / nodes
        self._period = max(1, int(8 * self._bytes / (bits * elements)))

    def step(self, arrays: Mapping[str, Array], rate: float) -> None:
        """See ``Optimizer.step``."""
        self._error += arrays[GRADIENTS].mean(axis=0) / self._period
        self._steps += 1
        if self._steps % self._period:
            return
        for (error, mean), q in zip(self._matrices, self._bases, strict=True):
            if error.size <= q.shape[1] * sum(error.shape):
                mean[...] = error
            else:
                p = np.linalg.qr(error @ q)[0]
                q[...] = error.T @ p
                mean[...] = p @ q.T
        self._error -= self._mean
        arrays[GRADIENTS][...] = self._mean
        self._inner.step(arrays, rate)
        self.sent += self._bytes


class SparseLoCo(Optimizer):
    """Every H steps: eᵢ ← 0.95 eᵢ + xᵢ − θ ; cᵢ = Q(top-k(eᵢ)) ; eᵢ ← eᵢ − cᵢ ; xᵢ, θ ← θ + α c̄.

    Sarfi et al., 2025 (arXiv 2508.15706). Every node sends cᵢ to all others, and waits for theirs.
    Q keeps a sign and one of two magnitudes; an index counts as log₂(4096/k) + 2 bits. Blocks are
    4,096 consecutive values, where the paper has tiles of 64 × 64.

    Args:
        inner: the user's optimizer.
        weights: of all nodes, shape (nodes, elements); they are read in the first step.
        bits: that a node may send for each weight and step; k is the most that this allows.
        period: H.
        outer: α.
        senders: whether c̄ is the mean over the nodes that sent an entry, as in the authors' code,
            or over all nodes, as in their formula.

    Attributes:
        sent: bytes of one node so far.
    """

    def __init__(
        self,
        inner: Optimizer,
        weights: Array,
        bits: float,
        period: int,
        outer: float,
        senders: bool,
    ) -> None:
        nodes, elements = weights.shape
        self._inner, self._period, self._outer, self._senders = inner, period, outer, senders
        self._error = np.zeros((nodes, math.ceil(elements / BLOCK) * BLOCK), np.float32)
        self._steps, self.sent = 0, 0.0

        def cost(k: int) -> float:
            return (nodes - 1) * self._error.shape[1] / BLOCK * k * (math.log2(BLOCK / k) + 4)

        allowed = (k for k in range(1, BLOCK + 1) if cost(k) <= bits * elements * period)
        self._k = max(allowed, default=1)
        self._bytes = cost(self._k) / 8

    def step(self, arrays: Mapping[str, Array], rate: float) -> None:
        """See ``Optimizer.step``."""
        x = arrays[WEIGHTS]
        if not self._steps:
            self._theta = x[0].copy()
        self._inner.step(arrays, rate)
        self._steps += 1
        if self._steps % self._period:
            return
        self._error *= np.float32(0.95)
        self._error[:, : x.shape[1]] += x - self._theta
        sent = _largest(self._error.reshape(-1, BLOCK), self._k).reshape(len(x), -1)
        self._error -= sent
        count = np.maximum((sent != 0).sum(axis=0), 1) if self._senders else len(x)
        self._theta += self._outer * (sent.sum(axis=0) / count)[: x.shape[1]]
        x[...] = self._theta
        self.sent += self._bytes


def _largest(blocks: Array, k: int) -> Array:
    """The k largest entries of each row in two bits, and zeros elsewhere."""
    places = np.argpartition(np.abs(blocks), -k, axis=1)[:, -k:]
    values = np.take_along_axis(blocks, places, axis=1)
    sizes = np.abs(values)
    high = sizes > sizes.mean(axis=1, keepdims=True)
    upper, lower = (
        (sizes * half).sum(axis=1, keepdims=True) / np.maximum(half.sum(axis=1, keepdims=True), 1)
        for half in (high, ~high)
    )
    found = np.zeros_like(blocks)
    np.put_along_axis(found, places, np.sign(values) * np.where(high, upper, lower), axis=1)
    return found

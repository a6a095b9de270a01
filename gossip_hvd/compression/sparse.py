"""Top-k sparsification: the largest values of each block, each as its index and two bits.

Of a block of n values the k of largest magnitude are kept, or all that are not zero if these are
fewer. Magnitudes are compared in their first 8 significant bits, and of equal ones the first wins.
A kept value becomes its sign and one of two levels: the mean of the kept magnitudes above their
mean, or that of the others. A block with a value that is not finite has NaN for both.

Indices have the code of Elias and Fano, whose size depends on n and k only. So a block's message is

    2 × bfloat16     the levels
    k × (2 + l) bits each value's sign, its level, and the low l bits of its index
    k + n / 2ˡ bits  for the j-th value, a one at j + (index >> l)

which is 9 bits a value at k / n = 3 %. The loops are in ``sparse.c``.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, ClassVar

import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.turns import BLOCK
from gossip_hvd.compression.codec import Codec, Side

INFINITE, NAN = 0x7F80, 0x7FC0
"""As bfloat16."""


@cache
def format_of(size: int, kept: int) -> tuple[int, int, int]:
    """k, l and the bytes of a block of ``size`` values, if a whole block keeps ``kept``."""
    k = -(-kept * size // BLOCK)
    bits, low = min((k * (3 + low) + (size - 1 >> low), low) for low in range(13))
    return k, low, 4 + -(-bits // 8)


@dataclass(frozen=True)
class TopK(Codec):
    """Keeps the largest values of each block. A method names it; it is no ``wire_dtype``.

    Attributes:
        kept: values of a whole block.
        least_factor: to which ``summed`` may scale a block in which the messages agree.

    Example:
        >>> import numpy as np
        >>> from gossip_hvd.compression.sparse import TopK
        >>> TopK(2048).quantized(np.array([1, -4, 0, 3], np.float32), 0)
        array([ 0., -4.,  0.,  3.], dtype=float32)
    """

    gossips: ClassVar[bool] = False
    sparse: ClassVar[bool] = True

    kept: int
    bits: int = 2
    least_factor: float = 1.0

    def nbytes(self, size: int) -> int:
        """Those of all blocks."""
        return sum(count * format_of(n, self.kept)[2] for count, n in blocks_of(size))

    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """See ``Codec``."""
        with np.errstate(over="ignore"):
            x = np.ascontiguousarray(values, np.float32)
        for rows, packed, k, low in self._rows(x, out):
            library().gossip_select(*_arguments(rows, packed, k, low))

    def decode(self, message: Bytes, side: Side) -> Array:
        """The values, in ``side.out``: a message does not say how many there are."""
        assert side.out is not None
        side.out[...] = 0
        self.add(message, 1.0, side.out)
        return side.out

    def add(self, message: Bytes, weight: float, out: Array) -> None:
        """Only the kept values are touched."""
        for rows, packed, k, low in self._rows(out, message):
            library().gossip_scatter(*_arguments(rows, packed, k, low), ctypes.c_float(weight))

    def summed(self, messages: Mapping[int, Bytes], shares: Sequence[float], size: int) -> Array:
        """Σ πⱼ cⱼ, clipped as by ``clip_agreement``."""
        if self.least_factor == 1 or len(messages) < 2:
            return super().summed(messages, shares, size)
        ordered = [messages[node] for node in sorted(messages)]
        weights = [shares[node] if shares else 1 / len(messages) for node in sorted(messages)]
        total, count = np.empty(size, np.float32), len(ordered)
        factors = (ctypes.c_float * count)(*weights), ctypes.c_float(self.least_factor)
        by_message = (self._rows(total, np.ascontiguousarray(one)) for one in ordered)
        for blocks in zip(*by_message, strict=True):
            out, _, *layout = _arguments(*blocks[0])
            addresses = (ctypes.c_void_p * count)(*(packed.ctypes.data for _, packed, *_ in blocks))
            library().gossip_clipped_sum(out, addresses, *layout, count, *factors)
        return total

    def clip_agreement(self, total: Any, votes: Any, sent: Any, sizes: Iterable[int]) -> None:
        """Multiply each block of a sum by Σ sent / Σ votes², kept from ``least_factor`` to 1.

        This is about 1 for independent messages, and 1 / n for n equal ones: where the nodes agree,
        a gain that suits independent messages would overshoot. Both sums are whole numbers, so two
        nodes get the same bits on any CPU or GPU.

        Args:
            total: the sum of the messages; like the next two, a flat array or tensor of float32.
            votes: the sum of their signs; it is overwritten.
            sent: how many of them are not zero, at each place.
            sizes: of the parts that lie end to end in the arrays; each begins with a new block.
        """
        votes *= votes
        for count, n in (blocks for size in sizes for blocks in blocks_of(size)):
            rows, squares, counts = (x[: count * n].reshape(-1, n) for x in (total, votes, sent))
            factors = counts.sum(1) / squares.sum(1).clip(min=0.5)
            rows *= factors.clip(self.least_factor, 1)[:, None]
            total, votes, sent = total[count * n :], votes[count * n :], sent[count * n :]

    def _rows(self, x: Array, message: Bytes) -> Iterator[tuple[Array, Bytes, int, int]]:
        """Blocks of one size as rows, their messages as rows, k and l."""
        assert message.size == self.nbytes(x.size)
        assert x.dtype == np.float32
        for count, n in blocks_of(x.size):
            k, low, nbytes = format_of(n, self.kept)
            yield (
                x[: count * n].reshape(-1, n),
                message[: count * nbytes].reshape(-1, nbytes),
                k,
                low,
            )
            x, message = x[count * n :], message[count * nbytes :]


def blocks_of(size: int) -> list[tuple[int, int]]:
    """How many blocks of which size."""
    return [(count, n) for count, n in ((size // BLOCK, BLOCK), (1, size % BLOCK)) if count and n]


def _arguments(rows: Array, packed: Bytes, k: int, low: int) -> tuple[object, ...]:
    pointers = (ctypes.c_void_p(array.ctypes.data) for array in (rows, packed))
    return *pointers, *rows.shape, packed.shape[1], k, low

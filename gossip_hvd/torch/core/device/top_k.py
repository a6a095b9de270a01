"""The codec of ``compression/sparse.py`` for a batch of chunks on a GPU.

A flat tensor has the whole blocks of all chunks, and behind them the shorter blocks with which a
few chunks end. Each of those has a format of its own, so the host's codec handles them. Decoding
gives the host's bits, so that nodes with and without a GPU keep one shared model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, cast

import numpy as np
import torch

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.turns import BLOCK
from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.sparse import INFINITE, NAN, TopK, format_of


class DeviceTopK:
    """Encodes and decodes the messages of some chunks together.

    Args:
        codec: of each chunk.
        sizes: the number of values of each chunk.
        upload: copies arrays of one dtype to the GPU, end to end.
    """

    def __init__(
        self, codec: TopK, sizes: Sequence[int], upload: Callable[[Sequence[Array]], torch.Tensor]
    ) -> None:
        self._codec, self._upload = codec, upload
        self._k, self._low, self._row = format_of(BLOCK, codec.kept)
        # For each chunk, the bytes of its whole blocks' messages, and the values that are left.
        self._parts = [(size // BLOCK * self._row, size % BLOCK) for size in sizes]
        self._whole = sum(size // BLOCK * BLOCK for size in sizes)

    def encode(self, values: torch.Tensor) -> torch.Tensor:
        """Start to copy to the host all that ``write`` needs."""
        x = values.float()
        peak, index = x.abs().max(0, keepdim=True)
        parts = [part.view(torch.uint8) for part in (index, peak, x[self._whole :]) if len(part)]
        if self._whole:
            parts.append(_written(x[: self._whole].view(-1, BLOCK), self._k, self._low).view(-1))
        return torch.cat(parts).to("cpu", non_blocking=True)

    def write(self, encoded: torch.Tensor, messages: Sequence[Bytes]) -> tuple[float, int]:
        """Write each chunk's message; returns the largest magnitude of all values and its index."""
        data, end = encoded.numpy(), 12 + 4 * sum(left for _, left in self._parts)
        rest, rows = data[12:end].view(np.float32), data[end:]
        for message, (nbytes, left) in zip(messages, self._parts, strict=True):
            message[:nbytes] = rows[:nbytes]
            self._codec.encode(rest[:left], message[nbytes:], Side())
            rest, rows = rest[left:], rows[nbytes:]
        return float(data[8:12].view(np.float32)[0]), int(data[:8].view(np.int64)[0])

    def decode(self, messages: Sequence[Bytes]) -> torch.Tensor:
        """Return the values of one message for each chunk, in float32."""
        pairs, parts = [*zip(messages, self._parts, strict=True)], []
        if self._whole:
            rows = self._upload([np.concatenate([one[:nbytes] for one, (nbytes, _) in pairs])])
            parts.append(_read(rows.view(-1, self._row), self._k, self._low))
        rest = [
            self._codec.decode(one[nbytes:], Side(out=np.empty(left, np.float32)))
            for one, (nbytes, left) in pairs
            if left
        ]
        return torch.cat([*parts, self._upload(rest)]) if rest else parts[0]

    def summed(self, terms: Iterable[torch.Tensor], shares: Sequence[float]) -> torch.Tensor:
        """Return what ``TopK.summed`` does, for messages that ``decode`` has decoded."""
        clips = self._codec.least_factor < 1 and len(shares) > 1
        total: Any = 0.0
        votes = sent = total
        for term, share in zip(terms, shares, strict=True):
            total += term * share
            if clips:
                votes += (signs := term.sign())
                sent += signs.abs_()
        if clips:
            sizes = self._whole, *(left for _, left in self._parts)
            self._codec.clip_agreement(total, votes, sent, sizes)
        return cast(torch.Tensor, total)


def _bits(numbers: torch.Tensor, width: int) -> torch.Tensor:
    """Return each row's numbers end to end, as bytes of 0 and 1, the lowest bit first."""
    places = torch.arange(width, dtype=numbers.dtype, device=numbers.device)
    return (numbers[:, :, None] >> places).bitwise_and_(1).flatten(1).to(torch.uint8)


def _numbers(bits: torch.Tensor, width: int, dtype: torch.dtype) -> torch.Tensor:
    """Return the inverse of ``_bits``."""
    places = torch.arange(width, dtype=dtype, device=bits.device)
    return (bits.view(len(bits), -1, width).to(dtype) << places).sum(2, dtype=dtype)


def _written(x: torch.Tensor, k: int, low: int) -> torch.Tensor:
    """Return the message of each row of ``x``."""
    rows, n = x.shape
    columns = torch.arange(n, dtype=torch.int32, device=x.device)
    # Magnitudes in bfloat16 times n, less the column: of equal ones the first wins.
    keys = (x.view(torch.int32) >> 16).bitwise_and_(0x7FFF).mul_(n).sub_(columns)
    ranks, places = keys.topk(k, sorted=False)
    places = places.masked_fill_(ranks <= 0, n).sort().values
    unused = places == n
    values = x.gather(1, places % n).masked_fill_(unused, 0)
    sizes = values.abs().double()
    count = k - unused.sum(1, True)
    large = sizes > sizes.sum(1, True) / count.clamp(min=1)
    classes = torch.stack([~(large | unused), large], 1)
    means = (sizes[:, None] * classes).sum(2) / classes.sum(2).clamp_(min=1)
    levels = means.float().view(torch.int32) + 0x8000 >> 16
    levels.masked_fill_(ranks.amax(1, True) > (INFINITE - 1) * n, NAN)
    codes = (places * 4).add_(large, alpha=2).add_(values < 0).masked_fill_(unused, 0)
    # The ones of the indices' high bits, padding up to a whole byte, and a column for unused ones.
    length = k + (n - 1 >> low)
    length += -(k * (2 + low) + length) % 8
    at = (places >> low).add_(columns[:k]).masked_fill_(unused, length)
    ones = x.new_zeros(rows, length + 1, dtype=torch.uint8).scatter_(1, at, 1)[:, :length]
    bits = torch.cat([_bits(levels, 16), _bits(codes.short(), 2 + low), ones], 1)
    return _numbers(bits, 8, torch.uint8)


def _read(packed: torch.Tensor, k: int, low: int) -> torch.Tensor:
    """Return the values of each row's message, end to end."""
    rows, end, device = len(packed), k * (2 + low), packed.device
    levels = packed[:, :4].clone(memory_format=torch.contiguous_format).view(-1)
    bits = _bits(packed[:, 4:], 8)
    codes = _numbers(bits[:, :end], 2 + low, torch.int16)
    counts = bits[:, end:].cumsum(1, dtype=torch.int32)
    j = torch.arange(k, dtype=torch.int32, device=device)
    at = torch.searchsorted(counts, j.repeat(rows, 1), right=True)
    unused = at == counts.shape[1]
    places = at.sub_(j).bitwise_left_shift_(low).bitwise_or_(codes >> 2)
    places += torch.arange(0, rows * BLOCK, BLOCK, device=device)[:, None]
    # A code's two lowest bits choose among the levels and their negatives.
    levels = levels.view(torch.bfloat16).view(rows, 2).float()
    values = torch.stack([levels, -levels], 2).view(rows, 4).gather(1, (codes & 3).long())
    found = values.new_zeros(rows * BLOCK + 1)
    return found.scatter_(0, places.masked_fill_(unused, rows * BLOCK).view(-1), values.view(-1))[
        :-1
    ]

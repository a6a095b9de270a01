"""The codec of ``compression/sparse.py`` for values on a GPU; only its messages are on the host.

Every index of a block is written once, and terms are added in the nodes' order. So the sum has the
bits of the host's, and nodes with and without a GPU keep one shared model.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.turns import BLOCK
from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.sparse import TopK, blocks_of, format_of


class DeviceTopK:
    """``TopK.encode`` and ``TopK.summed`` with tensors in place of arrays."""

    def __init__(self, codec: TopK, device: torch.device) -> None:
        self._kept, self._device = codec.kept, device

    def encode(self, values: torch.Tensor, out: Bytes, side: Side) -> None:
        """Write the message of finite values."""
        rows = (
            _written(values[where].float().view(-1, n), k, low).view(-1)
            for where, _, n, k, low in self._parts(len(values))
        )
        torch.from_numpy(out).copy_(torch.cat([*rows]))

    def summed(self, messages: Mapping[int, Bytes], shares: Sequence[float], size: int) -> Any:
        """See ``Codec.summed``."""
        total = torch.zeros(size, dtype=torch.float32, device=self._device)
        for node in sorted(messages):
            packed = torch.from_numpy(messages[node]).to(self._device)
            for where, place, n, k, low in self._parts(size):
                rows = total[where].view(-1, n)
                term = _read(packed[place].view(len(rows), -1), n, k, low)
                rows += term.mul_(shares[node] if shares else 1 / len(messages))
        return total

    def _parts(self, size: int) -> Iterator[tuple[slice, slice, int, int, int]]:
        """For blocks of one size: where their values and their bytes are, n, k and l."""
        start = first = 0
        for count, n in blocks_of(size):
            k, low, nbytes = format_of(n, self._kept)
            stop, last = start + count * n, first + count * nbytes
            yield slice(start, stop), slice(first, last), n, k, low
            start, first = stop, last


def _bits(numbers: torch.Tensor, width: int) -> torch.Tensor:
    """Each row's numbers end to end, the lowest bit first."""
    places = torch.arange(width, dtype=numbers.dtype, device=numbers.device)
    return (numbers[:, :, None] >> places & 1).flatten(1).int()


def _numbers(bits: torch.Tensor, width: int) -> torch.Tensor:
    """The inverse of ``_bits``."""
    places = torch.arange(width, dtype=bits.dtype, device=bits.device)
    return (bits.reshape(len(bits), -1, width) << places).sum(2)


def _written(x: torch.Tensor, k: int, low: int) -> torch.Tensor:
    rows, n = x.shape
    keys = x.view(torch.int32) >> 16 & 0x7FFF
    ranks, places = (keys * BLOCK - torch.arange(n, dtype=keys.dtype, device=x.device)).topk(k)
    places = places.masked_fill_(ranks <= 0, n).sort().values
    kept = places < n
    values = x.gather(1, places % n)
    sizes = values.abs().double()

    def mean(chosen: torch.Tensor) -> torch.Tensor:
        return sizes.masked_fill(~chosen, 0).sum(1, True) / chosen.sum(1, True).clamp_(min=1)

    large = kept & (sizes > mean(kept))
    levels = torch.cat([mean(kept & ~large), mean(large)], 1).float().view(torch.int32)
    codes = ((values < 0) + 2 * large + 4 * places) * kept
    length = k + (n - 1 >> low)
    at = (torch.arange(k, device=x.device) + (places >> low)).masked_fill_(~kept, length)
    ones = keys.new_zeros(rows, length + 1).scatter_(1, at, 1)[:, :length]
    padding = keys.new_zeros(rows, -(k * (2 + low) + length) % 8)
    bits = torch.cat([_bits(levels + 0x8000 >> 16, 16), _bits(codes, 2 + low), ones, padding], 1)
    return _numbers(bits, 8).to(torch.uint8)


def _read(packed: torch.Tensor, n: int, k: int, low: int) -> torch.Tensor:
    bits, end = _bits(packed.int(), 8), 32 + k * (2 + low)
    levels = (_numbers(bits[:, :32], 16).int() << 16).view(torch.float32)
    codes, j = _numbers(bits[:, 32:end], 2 + low), torch.arange(k, device=packed.device)
    at = torch.searchsorted(bits[:, end:].cumsum(1), (j + 1).repeat(len(bits), 1))
    places = ((at - j) << low | codes >> 2).masked_fill_(at == bits.shape[1] - end, n)
    values = levels.gather(1, codes >> 1 & 1) * (1 - 2 * (codes & 1))
    return levels.new_zeros(len(bits), n + 1).scatter_(1, places, values)[:, :n]

"""The codec of ``compression/modulo.py`` for a batch of chunks on a GPU, with the same bits.

On the GPU a batch is a matrix with ``ROW`` columns, whose shorter rows are filled up with zeros.
The GPU does all that concerns single values. The host does what is left for each row, and converts
the few shorter rows from and to their format on the wire. It copies a message once at each end,
between the wire's buffer and the pinned memory that the GPU writes or reads.

Encoding is one Triton kernel of ``kernels.py``; decoding and the difference are one for each peer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.half_precision import PRECISIONS
from gossip_hvd.compression.modulo import FACTORS, HEAD, MAGIC, Modulo, pack, unpack
from gossip_hvd.compression.rows import ROW, Rows
from gossip_hvd.engine.arithmetic.chunks import pageable
from gossip_hvd.torch.core.device import kernels
from gossip_hvd.torch.core.device.mixing import Upload

TAILS = np.append(FACTORS[::-1].cumsum(dtype=np.uint64)[::-1], np.uint64(0))
"""At index n, the sum of the hash's factors for the columns from n on."""


class Quantizer:
    """Keeps the constants of one codec on a GPU.

    Args:
        codec: the host's.
        dtype: the name of the weights' dtype.
        upload: to the GPU.
        pinned: allocates bytes of the host that ``upload`` need not copy first.
    """

    def __init__(
        self, codec: Modulo, dtype: str, upload: Upload, pinned: Callable[[int], Bytes] = pageable
    ) -> None:
        self.codec, self.dtype, self.upload, self.pinned = codec, dtype, upload, pinned
        self.factors = upload([FACTORS.astype(np.int64)])

    def batch(self, key: int, rows: Sequence[Rows]) -> DeviceModulo:
        """Return the arithmetic of one round for chunks with these rows."""
        return DeviceModulo(self, key, rows)


class Received(NamedTuple):
    """One peer's messages of a batch.

    Attributes:
        heads: of all rows.
        padded: for the GPU, the steps of all rows and then their residues, as if all were whole.
    """

    heads: Array
    padded: Bytes


class DeviceModulo:
    """Encodes, decodes and mixes one batch in one round; see ``device_coder.BatchCodec``."""

    def __init__(self, quantizer: Quantizer, key: int, rows: Sequence[Rows]) -> None:
        self._quantizer, self._codec, self._upload = quantizer, quantizer.codec, quantizer.upload
        self._key = key
        self._first_rows = np.cumsum([0, *(one.count for one in rows)])  # and the end
        self._sizes = np.concatenate([one.sizes for one in rows])
        self._bytes_before_row = np.append(
            0, self._sizes.cumsum(dtype=np.int64) * self._codec.bits // 8
        )
        self._zero = MAGIC - np.float32(key / 256)  # the point of 0, and so of all padding
        self._own: Any = None  # x̂ and then the steps, like each of the next
        self._theirs: list[torch.Tensor] = []
        self._change: list[torch.Tensor] = []

    # Sending -----------------------------------------------------------------------------------

    @torch.inference_mode(False)
    def encode(self, values: torch.Tensor, distances: Array) -> torch.Tensor:
        """On the GPU: quantize, keep x̂, and start to copy to the host what ``write`` needs."""
        count, codec, quantizer = len(self._sizes), self._codec, self._quantizer
        self._own = values.new_empty(count * (ROW + 1), dtype=torch.float32)
        out = values.new_empty(count * (12 + ROW * codec.bits // 8), dtype=torch.uint8)
        x = values.view(torch.uint8), kernels.DTYPES.index(quantizer.dtype)
        arrays = self._upload([distances]), quantizer.factors, self._own, out
        reach = kernels.float_argument(codec.reach)
        self._launch(kernels.encode, *x, *arrays, self._key, reach, codec.bits)
        return _to_host(out)

    def write(self, encoded: torch.Tensor, messages: Sequence[Bytes]) -> None:
        """Write each chunk's message."""
        count = len(self._sizes)
        sums, steps, padded = np.split(encoded.numpy(), [8 * count, 12 * count])
        heads = np.empty(count, HEAD)
        heads["step"] = steps.view(np.float32)
        heads["hash"] = self._hashes(sums, steps.view(np.float32))
        padded = padded.reshape(count, -1)
        for rows, head_bytes in self._heads_in(messages):
            head_bytes[...] = heads[rows].view(np.uint8)
        for rows, residues in self._whole_rows_in(messages):
            residues[...] = padded[rows].ravel()
        for indices, size, places in self._short_rows_in(messages):
            low = unpack(padded[indices], self._codec.bits)[:, :size]
            for place, row in zip(places, pack(low, self._codec.bits), strict=True):
                place[...] = row

    def own_rows(self, rows: Array | None) -> torch.Tensor:
        """On the GPU: start to copy x̂ of the rows with these indices to the host; None for all."""
        own = self._own[: -len(self._sizes)].view(-1, ROW)
        return _to_host(own if rows is None else own.index_select(0, self._upload([rows])))

    def values_in(self, copied: torch.Tensor, rows: Array | None) -> Array:
        """Return the values of rows that have been copied to the host, end to end."""
        values: Array = copied.numpy().view(np.float32).reshape(-1, ROW)
        return values[_used(self._sizes if rows is None else self._sizes[rows])]

    # Receiving ---------------------------------------------------------------------------------

    def received(self, messages: Sequence[Bytes]) -> Received:
        """Prepare one peer's message of each chunk for ``decode``."""
        bits, count = self._codec.bits, len(self._sizes)
        heads = np.concatenate([head_bytes for _, head_bytes in self._heads_in(messages)])
        pinned = self._quantizer.pinned(count * (4 + ROW * bits // 8))
        found = Received(heads.view(HEAD), pinned[:])  # An upload recognizes views of it.
        found.padded[: 4 * count].view(np.float32)[...] = found.heads["step"]
        padded = found.padded[4 * count :].reshape(count, -1)
        for rows, residues in self._whole_rows_in(messages):
            padded[rows] = residues.reshape(-1, padded.shape[1])
        for indices, size, places in self._short_rows_in(messages):
            low = np.full((len(indices), ROW), int(self._zero.view(np.uint32)) % 256, np.uint8)
            low[:, :size] = unpack(np.stack(places), bits)
            padded[indices] = pack(low, bits)
        return found

    @torch.inference_mode(False)
    def decode(self, received: Received) -> torch.Tensor:
        """On the GPU: keep the next peer's values, and start to copy what ``distances`` needs."""
        theirs = torch.empty_like(self._own)
        out = theirs.new_empty(9 * len(self._sizes), dtype=torch.uint8)
        arrays = self._upload([received.padded]), self._quantizer.factors, self._own, theirs, out
        self._launch(kernels.decode, *arrays, self._key, self._codec.bits)
        self._theirs.append(theirs)
        return _to_host(out)

    def distances(self, decoded: torch.Tensor, received: Received) -> Array:
        """Return how far each row is from this node's; infinite if it could not be read."""
        sums, far = np.split(decoded.numpy(), [8 * len(self._sizes)])
        steps = received.heads["step"]
        right = (self._hashes(sums, steps) == received.heads["hash"]) & np.isfinite(steps)
        with np.errstate(invalid="ignore", over="ignore"):
            return np.where(right, far * steps, np.float32(np.inf))

    # Mixing ------------------------------------------------------------------------------------

    @torch.inference_mode(False)
    def difference(self, terms: Sequence[tuple[float, Array, Array]]) -> list[torch.Tensor | None]:
        """On the GPU: keep Σⱼ wⱼ (rⱼ − x̂), and start to copy the distances of unread rows.

        Args:
            terms: for each peer in the order of ``decode``, its weight, the indices of the rows
                that it has sent again, and their values end to end.
        """
        return [self._add_term(*term) for term in terms]

    def take_change(self) -> torch.Tensor:
        """Return the result of ``difference`` as a flat tensor, and keep it no longer."""
        return self._change.pop()[: -len(self._sizes)]

    @torch.inference_mode(False)
    def subtracted(self) -> torch.Tensor:
        """On the GPU: return x̂ as ``difference`` subtracts it, as a flat tensor."""
        own: torch.Tensor = self._own[: -len(self._sizes)]
        if (precision := PRECISIONS.get(self._quantizer.dtype)) is None:
            return own
        out = torch.empty_like(own)
        self._launch(kernels.subtracted, self._own, out, *map(kernels.float_argument, precision))
        return out

    def copy_to_host(self, values: torch.Tensor) -> torch.Tensor:
        """On the GPU: start to copy the result of ``take_change`` or ``subtracted``."""
        return _to_host(values)

    def release(self) -> None:
        """Free the GPU's memory."""
        self._own, self._theirs, self._change = None, [], []

    def _add_term(self, weight: float, rows: Array, again: Array) -> torch.Tensor | None:
        """Add the next peer's w (r − x̂) to the change; return the distances of its unread rows."""
        theirs, is_first = self._theirs.pop(0), not self._change
        self._change = self._change or [theirs]
        places, values, distances = theirs.view(torch.int32), theirs, theirs  # if none is unread
        if rows.size:
            indices = np.full(len(self._sizes), -1, np.int32)
            indices[rows], padded = np.arange(rows.size), np.zeros((rows.size, ROW), np.float32)
            padded[_used(self._sizes[rows])] = again
            places, values = self._upload([indices]), self._upload([padded.ravel()])
            distances = theirs.new_empty(rows.size)
        precision = PRECISIONS.get(self._quantizer.dtype, (0.0, 0.0))
        arrays = self._own, theirs, *self._change, places, values, distances
        how = int(rows.size > 0), kernels.float_argument(weight), int(is_first)
        self._launch(kernels.difference, *arrays, *how, *map(kernels.float_argument, precision))
        return _to_host(distances) if rows.size else None

    def _launch(self, kernel: Any, *arguments: Any) -> None:
        kernels.launch(kernel, len(self._sizes), kernels.ROW, *arguments)

    def _hashes(self, sums: Bytes, steps: Array) -> Array:
        padding = TAILS[self._sizes] * np.uint64(self._zero.view(np.uint32))
        totals = sums.view(np.uint64) - padding
        hashes: Array = (totals >> np.uint64(8)).astype(np.uint32) ^ steps.view(np.uint32)
        return hashes

    # Where a message has its parts: first the heads of all its rows, then their residues ---------

    def _heads_in(self, messages: Sequence[Bytes]) -> Iterator[tuple[slice, Bytes]]:
        """Yield each chunk's rows, and the part of its message that has their heads."""
        for message, (first, end) in zip(messages, pairwise(self._first_rows), strict=True):
            yield slice(first, end), message[: (end - first) * HEAD.itemsize]

    def _whole_rows_in(self, messages: Sequence[Bytes]) -> Iterator[tuple[slice, Bytes]]:
        """Yield each run of whole rows within a chunk, and the view of its residues."""
        short = np.flatnonzero(self._sizes < ROW)
        edges = np.unique(np.concatenate([self._first_rows, short, short + 1]))
        is_whole = self._sizes[edges[:-1]] == ROW
        firsts, ends = edges[:-1][is_whole], edges[1:][is_whole]
        return zip(map(slice, firsts, ends), self._residues_in(messages, firsts, ends), strict=True)

    def _short_rows_in(self, messages: Sequence[Bytes]) -> Iterator[tuple[Array, int, list[Bytes]]]:
        """Yield the other rows of each size, that size, and the view of each one's residues."""
        short = np.flatnonzero(self._sizes < ROW)
        for size in {*self._sizes[short].tolist()}:
            rows = short[self._sizes[short] == size]
            yield rows, size, self._residues_in(messages, rows, rows + 1)

    def _residues_in(self, messages: Sequence[Bytes], firsts: Array, ends: Array) -> list[Bytes]:
        """Return a view of the residues of each range of rows; a range lies within one chunk."""
        before = self._bytes_before_row
        chunks = np.searchsorted(self._first_rows, firsts, side="right") - 1
        heads = np.diff(self._first_rows)[chunks] * HEAD.itemsize
        shift = heads - before[self._first_rows[chunks]]
        places = zip(chunks, before[firsts] + shift, before[ends] + shift, strict=True)
        return [messages[chunk][start:stop] for chunk, start, stop in places]


def _used(sizes: Array) -> Array:
    """Return which places of rows with these sizes are no padding."""
    return np.arange(ROW, dtype=np.int32) < sizes[:, None]


def _to_host(tensor: torch.Tensor) -> torch.Tensor:
    """Start to copy the bytes of a tensor to the host."""
    return tensor.view(-1).view(torch.uint8).to("cpu", non_blocking=True)

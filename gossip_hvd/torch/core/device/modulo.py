"""The codec of ``compression/modulo.py`` for a batch of chunks on a GPU, with the same bits.

On the GPU a batch is a matrix with ``ROW`` columns, whose shorter rows are filled up with zeros.
The GPU does all that concerns single values. The host does what is left for each row, and converts
the few shorter rows from and to their format on the wire.

Every operation is rounded by itself, as in the C loops, so none is fused with another.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.half_precision import EXPONENT, MARGIN, PRECISIONS
from gossip_hvd.compression.modulo import FACTORS, FINEST, HEAD, MAGIC, TINY, Modulo, pack, unpack
from gossip_hvd.compression.rows import ROW, Rows

Upload = Callable[[Sequence[Array]], torch.Tensor]
"""Copies arrays of one dtype to the GPU, end to end."""

TAILS = np.append(FACTORS[::-1].cumsum(dtype=np.uint64)[::-1], np.uint64(0))
"""At index n, the sum of the hash's factors for the columns from n on."""


class Quantizer:
    """Keeps the constants of one codec on a GPU, for weights of the dtype of that name."""

    def __init__(self, codec: Modulo, dtype: str, upload: Upload) -> None:
        self.codec, self.dtype, self.upload = codec, dtype, upload
        self.factors = upload([FACTORS.astype(np.int64)])
        shifts = (0, 4) if codec.bits == 4 else (0, 2, 4)
        self.shifts = upload([np.array(shifts, np.uint8)])[:, None]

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
        self._offset, self._counts = key / 256, [one.count for one in rows]
        self._sizes = np.concatenate([one.sizes for one in rows])
        self._zero = MAGIC - np.float32(self._offset)  # the point of 0, and so of all padding
        self._steps = np.empty(0, np.float32)
        self._own: Any = None
        self._theirs: list[torch.Tensor] = []
        self._change: list[torch.Tensor] = []

    # Sending -----------------------------------------------------------------------------------

    @torch.inference_mode(False)
    def encode(self, values: torch.Tensor, distances: Array) -> torch.Tensor:
        """On the GPU: quantize, keep x̂, and start to copy to the host what ``write`` needs."""
        x = values.float().view(-1, ROW)
        least = self._upload([np.maximum(distances / np.float32(self._codec.reach), TINY)])
        finest = torch.linalg.vector_norm(x, torch.inf, 1).mul_(float(FINEST))
        steps = torch.maximum(finest, least).nan_to_num_(torch.inf, torch.inf)[:, None]
        points = self._points(x, steps)
        encoded = _to_host(self._sums(points), steps, self._packed(_low(points)))
        self._own = torch.where(steps < torch.inf, self._values(points, steps), x)
        return encoded

    def write(self, encoded: torch.Tensor, messages: Sequence[Bytes]) -> None:
        """Write each chunk's message."""
        count = len(self._sizes)
        sums, steps, padded = np.split(encoded.numpy(), [8 * count, 12 * count])
        heads = np.empty(count, HEAD)
        self._steps = heads["step"] = steps.view(np.float32).copy()
        heads["hash"] = self._hashes(sums, self._steps)
        bits, padded = self._codec.bits, padded.reshape(count, -1)
        wire = np.empty(int(self._sizes.sum()) * bits // 8, np.uint8)
        for rows, place in self._runs():
            wire[place] = padded[rows].ravel()
        for short, size, indices in self._short_rows():
            wire[indices] = pack(unpack(padded[short], bits)[:, :size], bits)
        for message, rows_in_it in zip(messages, self._counts, strict=True):
            middle = rows_in_it * HEAD.itemsize
            message[:middle] = heads[:rows_in_it].view(np.uint8)
            message[middle:] = wire[: message.size - middle]
            heads, wire = heads[rows_in_it:], wire[message.size - middle :]

    def own_rows(self, rows: Array | None) -> torch.Tensor:
        """On the GPU: start to copy x̂ of the rows with these indices to the host; None for all."""
        own = self._own if rows is None else self._own.index_select(0, self._upload([rows]))
        return _to_host(own)

    def values_in(self, copied: torch.Tensor, rows: Array | None) -> Array:
        """Return the values of rows that have been copied to the host, end to end."""
        values: Array = copied.numpy().view(np.float32).reshape(-1, ROW)
        return values[_used(self._sizes if rows is None else self._sizes[rows])]

    # Receiving ---------------------------------------------------------------------------------

    def received(self, messages: Sequence[Bytes]) -> Received:
        """Prepare one peer's message of each chunk for ``decode``."""
        bits, count = self._codec.bits, len(self._sizes)
        pairs = zip(messages, self._counts, strict=True)
        heads, wire = map(
            np.concatenate,
            zip(*(np.split(one, [rows * HEAD.itemsize]) for one, rows in pairs), strict=True),
        )
        found = Received(heads.view(HEAD), np.empty(count * (4 + ROW * bits // 8), np.uint8))
        found.padded[: 4 * count].view(np.float32)[...] = found.heads["step"]
        padded = found.padded[4 * count :].reshape(count, -1)
        for rows, place in self._runs():
            padded[rows] = wire[place].reshape(-1, padded.shape[1])
        for short, size, indices in self._short_rows():
            low = np.full((len(short), ROW), int(self._zero.view(np.uint32)) % 256, np.uint8)
            low[:, :size] = unpack(wire[indices], bits)
            padded[short] = pack(low, bits)
        return found

    @torch.inference_mode(False)
    def decode(self, received: Received) -> torch.Tensor:
        """On the GPU: keep the next peer's values, and start to copy what ``distances`` needs."""
        count, unused = len(self._sizes), 8 - self._codec.bits
        data = self._upload([received.padded])
        steps = data[: 4 * count].view(torch.float32)[:, None]
        points = self._points(self._own, steps)
        apart = self._unpacked(data[4 * count :].view(count, -1)) - _low(points)
        # Of all numbers of this class the one nearest to zero: the highest bit is a sign.
        nearest = apart.view(torch.int8)
        if unused:
            nearest.mul_(1 << unused).bitwise_right_shift_(unused)
        points.view(torch.int32).add_(nearest)
        found = _to_host(self._sums(points), nearest.abs_().view(torch.uint8).amax(1))
        self._theirs.append(self._values(points, steps))
        return found

    def distances(self, decoded: torch.Tensor, received: Received) -> Array:
        """Return how far each row is from this node's; infinite if it could not be read."""
        sums, far = np.split(decoded.numpy(), [8 * len(self._sizes)])
        steps = received.heads["step"]
        right = (self._hashes(sums, steps) == received.heads["hash"]) & np.isfinite(steps)
        with np.errstate(invalid="ignore", over="ignore"):
            return np.where(right, far * steps, np.float32(np.inf))

    # Mixing ------------------------------------------------------------------------------------

    @torch.inference_mode(False)
    def difference(
        self, terms: Sequence[tuple[float, Received, Array, Array]]
    ) -> list[torch.Tensor | None]:
        """On the GPU: keep Σⱼ wⱼ (rⱼ − x̂), and start to copy the distances of unread rows.

        Args:
            terms: for each peer in the order of ``decode``, its weight, its messages, the indices
                of the rows that it has sent again, and their values end to end.
        """
        own, distances = self._for_mixing(self._own, self._steps), []
        for weight, received, rows, again in terms:
            theirs = self._theirs.pop(0)
            distances.append(self._complete(theirs, rows, again) if rows.size else None)
            theirs = self._for_mixing(theirs, received.heads["step"])
            equal = theirs == own  # Equal infinities do not differ.
            theirs.sub_(own).masked_fill_(equal, 0).mul_(weight)
            self._change = [self._change[0].add_(theirs) if self._change else theirs]
        return distances

    def take_change(self) -> torch.Tensor:
        """Return the result of ``difference`` as a flat tensor, and keep it no longer."""
        return self._change.pop().view(-1)

    def copy_change(self) -> torch.Tensor:
        """On the GPU: start to copy that tensor to the host instead."""
        return _to_host(self.take_change())

    def release(self) -> None:
        """Free the GPU's memory."""
        self._own, self._theirs, self._change = None, [], []

    def _complete(self, theirs: torch.Tensor, rows: Array, again: Array) -> torch.Tensor:
        """Put in the rows that have come in full, and start to copy their distances."""
        padded = np.zeros((rows.size, ROW), np.float32)
        padded[_used(self._sizes[rows])] = again
        values, indices = self._upload([padded.ravel()]).view(-1, ROW), self._upload([rows])
        theirs.index_copy_(0, indices, values)
        values.sub_(self._own.index_select(0, indices))
        return _to_host(torch.linalg.vector_norm(values, torch.inf, 1))

    def _for_mixing(self, values: torch.Tensor, steps: Array) -> torch.Tensor:
        """See ``compression/half_precision.py``."""
        if (precision := PRECISIONS.get(self._quantizer.dtype)) is None:
            return values
        with np.errstate(over="ignore"):
            margins = np.float32(MARGIN) * np.where(np.isfinite(steps), steps, np.float32(0))
        once = values.abs().add_(self._upload([margins])[:, None])
        once.view(torch.int32).bitwise_and_(EXPONENT)
        once.clamp_(min=precision.least).mul_(precision.magic)
        rounded = (values + once).sub_(once).add_(once, alpha=2).sub_(once, alpha=2)
        return torch.where(once < 2.0**127, rounded, values, out=rounded)

    # The lattice -------------------------------------------------------------------------------

    def _points(self, x: torch.Tensor, steps: torch.Tensor) -> torch.Tensor:
        """Return κ of the nearest points, as float32 numbers κ + 1.5 · 2²³."""
        return (x * steps.reciprocal()).sub_(self._offset).add_(float(MAGIC))

    def _values(self, points: torch.Tensor, steps: torch.Tensor) -> torch.Tensor:
        """Return the points themselves, but 0 for the nearest to it; overwrites ``points``."""
        is_zero = points == float(self._zero)
        return points.sub_(float(MAGIC)).add_(self._offset).mul_(steps).masked_fill_(is_zero, 0)

    def _sums(self, points: torch.Tensor) -> torch.Tensor:
        """Return the sum behind each row's hash, modulo 2⁶⁴."""
        return points.view(torch.int32).long().mul_(self._quantizer.factors).sum(1)

    def _hashes(self, sums: Bytes, steps: Array) -> Array:
        padding = TAILS[self._sizes] * np.uint64(self._zero.view(np.uint32))
        totals = sums.view(np.uint64) - padding
        hashes: Array = (totals >> np.uint64(8)).astype(np.uint32) ^ steps.view(np.uint32)
        return hashes

    # The residues ------------------------------------------------------------------------------

    def _packed(self, low: torch.Tensor) -> torch.Tensor:
        """See ``compression.modulo.pack``; shifting to the left drops a byte's highest bits."""
        if self._codec.bits == 8:
            return low.contiguous()
        if self._codec.bits == 4:
            return (low[:, : ROW // 2] & 15).add_(low[:, ROW // 2 :], alpha=16)
        quarters = low.view(len(low), 4, -1)
        last = quarters[:, 3:] >> self._quantizer.shifts
        return (quarters[:, :3] & 63).add_(last, alpha=64)

    def _unpacked(self, packed: torch.Tensor) -> torch.Tensor:
        """The inverse; the bits above the lowest have any value."""
        if self._codec.bits == 8:
            return packed
        if self._codec.bits == 4:
            return (packed[:, None] >> self._quantizer.shifts).flatten(1)
        pairs = (packed.view(len(packed), 3, -1) >> 6).bitwise_left_shift_(self._quantizer.shifts)
        return torch.cat([packed, pairs.sum(1, dtype=torch.uint8)], 1)

    def _runs(self) -> Iterator[tuple[slice, slice]]:
        """Yield each run of whole rows, and where its residues are among those of all chunks."""
        edges = np.flatnonzero(np.diff(self._sizes == ROW, prepend=False, append=False))
        starts = self._residue_starts()[edges]
        for rows, place in zip(edges.reshape(-1, 2), starts.reshape(-1, 2), strict=True):
            yield slice(*rows), slice(*place)

    def _short_rows(self) -> Iterator[tuple[Array, int, Array]]:
        """Yield the other rows of each size, that size, and the indices of their residues."""
        short, starts = np.flatnonzero(self._sizes < ROW), self._residue_starts()
        for size in {*self._sizes[short].tolist()}:
            rows = short[self._sizes[short] == size]
            yield rows, size, starts[rows, None] + np.arange(size * self._codec.bits // 8)

    def _residue_starts(self) -> Array:
        return np.append(0, self._sizes.cumsum(dtype=np.int64) * self._codec.bits // 8)


def _used(sizes: Array) -> Array:
    """Return which places of rows with these sizes are no padding."""
    return np.arange(ROW, dtype=np.int32) < sizes[:, None]


def _low(points: torch.Tensor) -> torch.Tensor:
    """Return a view of the lowest 8 bits of each κ."""
    return points.view(torch.uint8)[:, ::4]


def _to_host(*tensors: torch.Tensor) -> torch.Tensor:
    """Start to copy the bytes of these tensors to the host, end to end."""
    parts = [tensor.reshape(-1).view(torch.uint8) for tensor in tensors]
    return (torch.cat(parts) if parts[1:] else parts[0]).to("cpu", non_blocking=True)

"""The codec of ``compression/scaled.py`` for a batch of chunks on a GPU, with the same bits.

On the GPU a batch is a matrix with one block in each row. The scales of all its chunks cross PCIe
together, and so do their integers; the host cuts and joins the messages. For a normalized codec the
running mean squares, which the host keeps, cross it too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

import numpy as np
import torch

from gossip_hvd.buffer.device import Event
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import dtype_of, mean
from gossip_hvd.compression.codec import BlockCodec, Side
from gossip_hvd.compression.normalized import (
    OCTAVE,
    RANGE,
    Normalized,
    require_signature,
    sign,
    stored_squares,
    unsigned,
)
from gossip_hvd.compression.scaled import MULTIPLIERS, NOT_FINITE, Scaled
from gossip_hvd.torch.core.device.host_fallback import (
    FallingBackCodec,
    HostFallback,
    Upload,
    falls_back_to_host,
)

DTYPES = ("float32", "bfloat16")
"""Of the gradients. PyTorch would round a mean to float16 twice, and NumPy does it once."""


class ScaledQuantizer:
    """Keeps the constants of one codec on a GPU.

    Args:
        codec: the host's.
        dtype: the name of the gradients' dtype.
        upload: to the GPU.

    Attributes:
        inner: the codec without normalization.
        bits: of each integer that is packed.
        fallback: for the batches that are made from now on; see ``FallingBackCodec``.
        steps: s, for each scale.
        factors: 2¹⁶ / s, for each scale.
        columns: the index of each value in a block.
        shifts: the first bit of each of eight packed integers.
    """

    def __init__(self, codec: BlockCodec | Normalized, dtype: str, upload: Upload) -> None:
        self.codec, self.dtype, self.upload = codec, dtype, upload
        self.inner = codec.inner if isinstance(codec, Normalized) else codec
        self.fallback: HostFallback | None = None
        steps, factors, self.bits = self._constants()
        self.steps, self.factors = upload([steps]), upload([factors])
        self.columns = upload([np.arange(self.inner.block, dtype=np.int32)])
        self.shifts = upload([self.bits * np.arange(8, dtype=np.int64)])

    def _constants(self) -> tuple[np.ndarray, np.ndarray, int]:
        """Return ``steps``, ``factors`` and ``bits``."""
        scales = np.arange(NOT_FINITE, dtype=np.uint32)
        steps = np.append((scales << 23).view(np.float32), np.float32("nan"))
        factors = ((270 - np.maximum(scales, 16)) << 23).view(np.float32)
        return steps, np.append(factors, np.float32("inf")), self.inner.bits

    def batch(self, sizes: Sequence[int]) -> DeviceScaled:
        """Return the arithmetic for chunks with so many values."""
        return DeviceScaled(self, sizes)


class DeviceScaled(FallingBackCodec):
    """Encodes, averages and decodes one batch; see ``device_mean.MeanBatchCodec``."""

    def __init__(self, quantizer: ScaledQuantizer, sizes: Sequence[int]) -> None:
        super().__init__(quantizer.upload, quantizer.fallback)
        self._codec, self._dtype = quantizer.inner, getattr(torch, quantizer.dtype)
        self._is_normalized = isinstance(quantizer.codec, Normalized)
        self._steps, self._factors = quantizer.steps, quantizer.factors
        self._columns, self._shifts, self._bits = (
            quantizer.columns,
            quantizer.shifts,
            quantizer.bits,
        )
        self._blocks = np.array(sizes, np.int64) // self._codec.block  # of each chunk

    @torch.inference_mode(False)
    @falls_back_to_host
    def encode(
        self, values: torch.Tensor, received: Sequence[Sequence[Bytes]], sides: Sequence[Side]
    ) -> torch.Tensor:
        """On the GPU: quantize a mean, and start to copy to the host what ``write`` needs."""
        infinity, units = torch.inf, self._units(sides)
        if received:
            total = values.double()
            for messages in received:  # One after the other, so that memory does not grow with n.
                total.add_(self._decoded(messages, sides, units))
            values = total.div_(self._divisor(1 + len(received))).to(self._dtype)
            del total
        x = values.to(torch.float32, copy=True).view(-1, self._codec.block)
        del values
        if units is not None:
            x.div_(units)
        x.nan_to_num_(infinity, infinity, infinity)
        return self._quantized(x, sides).to("cpu", non_blocking=True)

    def write(
        self, encoded: torch.Tensor, messages: Sequence[Bytes], sides: Sequence[Side]
    ) -> None:
        """Write each chunk's message, from the result of ``encode``."""
        if self._is_normalized:
            for message, side in zip(messages, sides, strict=True):
                sign(message, side)
            messages = [*map(unsigned, messages)]
        self._cut(encoded.numpy(), messages)

    @torch.inference_mode(False)
    @falls_back_to_host
    def decode(self, messages: Sequence[Bytes], sides: Sequence[Side]) -> torch.Tensor:
        """On the GPU: return the values of one message for each chunk, as a flat tensor."""
        return self._decoded(messages, sides, self._units(sides))

    def _decoded(
        self, messages: Sequence[Bytes], sides: Sequence[Side], units: torch.Tensor | None
    ) -> torch.Tensor:
        if self._is_normalized:
            for message, side in zip(messages, sides, strict=True):
                require_signature(message, side)
            messages = [*map(unsigned, messages)]
        x, scales = self._integers(messages)
        is_zero = x == 0
        x.mul_(self._steps.index_select(0, scales.int())[:, None]).masked_fill_(is_zero, 0)
        return (x if units is None else x.mul_(units)).view(-1).to(self._dtype)

    def _units(self, sides: Sequence[Side]) -> torch.Tensor | None:
        """Return u of ``compression/normalized.py``, which bfloat16 holds; None if it is 1."""
        if not (
            known := [side.squares.view(np.int16) for side in sides if side.squares is not None]
        ):
            return None
        squares = self._upload(known).view(-1, self._codec.block)
        below = squares.amax(1, keepdim=True).sub(squares).clamp_(max=RANGE)
        return below.bitwise_right_shift_(1).neg_().add_(127 * OCTAVE).view(torch.bfloat16)

    def _divisor(self, number: int) -> torch.Tensor:
        """Return it on the GPU, which would otherwise multiply by its inverse."""
        return self._upload([np.array([number], np.float32)])

    def _numbers(self, offsets: np.ndarray, stride: int) -> torch.Tensor:
        """Return for each block its chunk's offset, plus ``stride`` times its index here."""
        count = int(self._blocks.sum())
        of_chunks = self._upload([np.append(offsets, self._blocks).astype(np.int32)]).view(2, -1)
        first = of_chunks[0].repeat_interleave(of_chunks[1], output_size=count)
        return first.add_(torch.arange(count, dtype=torch.int32, device=first.device), alpha=stride)

    def _packed(self, integers: torch.Tensor) -> torch.Tensor:
        """Return the low bits of all integers, end to end."""
        if self._bits == 8:
            return integers.view(-1).to(torch.uint8)
        words = integers.reshape(-1, 8).long().bitwise_left_shift_(self._shifts).sum(1)
        return words.view(torch.uint8).view(-1, 8)[:, : self._bits].reshape(-1)

    def _unpacked(self, packed: torch.Tensor) -> torch.Tensor:
        if (bits := self._bits) == 8:
            return packed
        words = torch.nn.functional.pad(packed.view(-1, bits), (0, 8 - bits)).view(torch.int64)
        return (words >> self._shifts).bitwise_and_((1 << bits) - 1).to(torch.uint8)

    # The format of ``Scaled`` --------------------------------------------------------------------

    @property
    def _most(self) -> int:
        return cast(Scaled, self._codec).most

    def _quantized(self, x: torch.Tensor, sides: Sequence[Side]) -> torch.Tensor:
        """Return the bytes for a matrix of blocks, which it overwrites; NaN is given as ∞."""
        least = torch.linalg.vector_norm(x, torch.inf, 1).div_(self._divisor(self._most))
        scales = least.view(torch.int32).add_(0x7FFFFF).bitwise_right_shift_(23)
        scales.clamp_(16, NOT_FINITE)
        # x/s with 16 bits behind the point; in a block that is not finite, 1 for all but zeros
        x.mul_(self._factors.index_select(0, scales)[:, None]).nan_to_num_(0, 1 << 16, 1 << 16)
        fine = self._chances(sides).add_(x.int()).add_(self._most << 16)
        packed = self._packed(fine.bitwise_right_shift_(16))
        return torch.cat([scales.to(torch.uint8), packed])

    def _cut(self, encoded: Bytes, messages: Sequence[Bytes]) -> None:
        """Write each chunk's message, from the result of ``_quantized``."""
        codec, ends = self._codec, self._blocks.cumsum()
        scales, integers = np.split(encoded, [ends[-1]])
        by_block = integers.reshape(-1, codec.block * codec.bits // 8)
        for message, count, end in zip(messages, self._blocks, ends, strict=True):
            message[:count] = scales[end - count : end]
            message[count:] = by_block[end - count : end].ravel()

    def _integers(self, messages: Sequence[Bytes]) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the integers of all blocks, as a matrix of float32, and their scales."""
        counted = [*zip(messages, self._blocks, strict=True)]
        scales = self._upload([message[:count] for message, count in counted])
        integers = self._upload([message[count:] for message, count in counted])
        return self._unpacked(integers).float().sub_(self._most).view(-1, self._codec.block), scales

    def _chances(self, sides: Sequence[Side]) -> torch.Tensor:
        """Return 2¹⁶ u for all values. Products of int32 wrap as those of uint32 do."""
        codec = self._codec
        starts = codec.block * (self._blocks.cumsum() - self._blocks)
        first = self._numbers(np.array([*map(codec.first_number, sides)]) - starts, codec.block)
        word = first[:, None] + self._columns
        for shift, multiplier in zip((16, 13), MULTIPLIERS, strict=True):
            word.bitwise_xor_(_shifted(word, shift)).mul_(multiplier - (1 << 32))
        return _shifted(word, 16)


def _shifted(word: torch.Tensor, bits: int) -> torch.Tensor:
    """Return ``word >> bits`` as for uint32."""
    return (word >> bits).bitwise_and_((1 << 32 - bits) - 1)


def first_difference(
    quantizer: ScaledQuantizer, queue: Callable[[Callable[[], Any]], Event]
) -> str:
    """Say which result of the GPU for a sample first differs from the host's; empty if none."""
    codec, kind, sizes = quantizer.codec, dtype_of(quantizer.dtype), (64, 4096)
    sides = [Side(2**32 - 20, 64), Side(2**31 - 4000, 1024)]
    random = np.random.default_rng(0)
    if isinstance(codec, Normalized):
        squares = (stored_squares(random.lognormal(0, 3, size)) for size in sizes)
        sides = [side._replace(squares=one) for side, one in zip(sides, squares, strict=True)]
    nodes = random.normal(size=(3, sum(sizes))) * 10 ** np.linspace(-44, 37, sum(sizes))
    nodes[:, ::7], nodes[0, 600], nodes[1, 1200] = 0, -np.inf, np.nan
    nodes = nodes.astype(kind)

    def encoded(values: Any) -> list[Bytes]:
        messages = [np.empty(codec.nbytes(size), np.uint8) for size in sizes]
        for part, message, side in zip(np.split(values, sizes[:1]), messages, sides, strict=True):
            codec.encode(part, message, side)
        return messages

    def decoded(messages: Sequence[Bytes]) -> Any:
        return np.concatenate([*map(codec.decode, messages, sides)]).astype(kind)

    def encodes(received: Sequence[Sequence[Bytes]], expected: Sequence[Bytes]) -> bool:
        batch, found = quantizer.batch(sizes), [*map(np.empty_like, expected)]
        event = queue(lambda: batch.encode(quantizer.upload([nodes[0]]), received, sides))
        batch.write(event.wait(), found, sides)
        return all(map(np.array_equal, found, expected))

    own, *others = map(encoded, nodes)
    if not encodes((), own):
        return "its message differs"
    decode = quantizer.batch(sizes).decode
    event = queue(lambda: decode(own, sides).float().to("cpu", non_blocking=True))
    if not np.array_equal(event.wait().numpy(), decoded(own).astype(np.float32), equal_nan=True):
        return "its decoded values differ"
    with np.errstate(invalid="ignore"):
        mean([nodes[0], *map(decoded, others)], average := np.empty_like(nodes[0]))
    return "" if encodes(others, encoded(average)) else "its mean differs"

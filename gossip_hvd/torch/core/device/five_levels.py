"""The codec of ``compression/five_levels.py`` for a batch on a GPU, with the same bits."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.five_levels import (
    FIRST_SCALE,
    LARGEST,
    NOT_FINITE,
    PEAK,
    SCALE_STEP,
    SMALLEST,
    STEPS,
    row_sums,
)
from gossip_hvd.torch.core.device.scaled import DeviceScaled, ScaledQuantizer

BLOCK, WIDTH, RECORD = 16, 14, 17
"""The values of a block, and the bytes of a record's integers and of the whole record."""


class FiveLevelsQuantizer(ScaledQuantizer):
    """Keeps the constants of that codec on a GPU."""

    def _constants(self) -> tuple[np.ndarray, np.ndarray, int]:
        return STEPS, np.array([PEAK], np.float32), 7

    def batch(self, sizes: Sequence[int]) -> DeviceFiveLevels:
        """Return the arithmetic for chunks with so many values."""
        return DeviceFiveLevels(self, sizes)


class DeviceFiveLevels(DeviceScaled):
    """Replaces the format of ``DeviceScaled``; empty blocks fill a chunk's last record."""

    @property
    def _records(self) -> np.ndarray:
        """The number of each chunk's records."""
        return -(-self._blocks // 3)

    def _rows(self) -> torch.Tensor:
        """Return the place of each block among those of all records."""
        fillers = 3 * self._records - self._blocks
        return self._numbers(fillers.cumsum() - fillers, 1).long()

    def _quantized(self, x: torch.Tensor, sides: Sequence[Side]) -> torch.Tensor:
        largest = torch.linalg.vector_norm(x, torch.inf, 1)
        is_empty, is_spoilt = largest < SMALLEST, largest >= LARGEST
        spoilt = (x != 0).logical_and_(is_spoilt[:, None])
        factors = self._factors.div(largest)
        q = x.mul_(factors[:, None]).masked_fill_((is_empty | is_spoilt)[:, None], 0).round()
        digits = q.to(torch.int8).add_(spoilt).add_(2).view(torch.uint8)
        along = row_sums(q.mul_(x))
        del q
        steps = row_sums(x.mul_(x)).div_(along).div_(factors).view(torch.int32)
        scales = steps.sub_(FIRST_SCALE - SCALE_STEP // 2).div_(SCALE_STEP, rounding_mode="floor")
        scales = scales.masked_fill_(is_empty, 0).masked_fill_(is_spoilt, NOT_FINITE)

        rows, count = self._rows(), int(self._records.sum())
        digits = digits.new_full((3 * count, BLOCK), 2).index_copy_(0, rows, digits)
        scales = scales.new_zeros(3 * count).index_copy_(0, rows, scales).to(torch.uint8)
        first, second, third = digits.view(count, 3, BLOCK).unbind(1)
        integers = self._packed(first.add(second, alpha=5).add_(third, alpha=25))
        return torch.cat([integers.view(count, WIDTH), scales.view(count, 3)], 1).view(-1)

    def _cut(self, encoded: Bytes, messages: Sequence[Bytes]) -> None:
        starts = RECORD * (self._records.cumsum() - self._records)
        for message, start in zip(messages, starts, strict=True):
            message[...] = encoded[start : start + message.size]

    def _integers(self, messages: Sequence[Bytes]) -> tuple[torch.Tensor, torch.Tensor]:
        filled = ((one, np.zeros(-one.size % RECORD, np.uint8)) for one in messages)
        records = self._upload([part for parts in filled for part in parts]).view(-1, RECORD)
        numbers = self._unpacked(records[:, :WIDTH].reshape(-1)).view(-1, BLOCK)
        fifth = numbers.div(5, rounding_mode="floor")
        digits = torch.stack([numbers % 5, fifth % 5, fifth.div(5, rounding_mode="floor")], 1)
        rows = self._rows()
        x = digits.view(-1, BLOCK).index_select(0, rows).float().sub_(2)
        return x, records[:, WIDTH:].reshape(-1).index_select(0, rows)

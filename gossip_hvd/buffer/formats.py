"""What the formats of a rounded mean have in common; the simplest of them, 16-bit floats."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass

import numpy as np

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, dtype_of


class Format(ABC):
    """How the messages of a rounded mean are written."""

    __slots__ = ()

    @abstractmethod
    def nbytes(self, size: int) -> int:
        """Bytes of a message of ``size`` values."""

    @abstractmethod
    def write(self, values: Array, key: int, address: int, out: Bytes) -> None:
        """Write the message for 1-D ``values`` whose first byte has this address in the model."""

    @abstractmethod
    def read(self, message: Bytes) -> Array:
        """The values of a message, in float32."""

    def rounded(self, values: Array, key: int, address: int = 0) -> Array:
        """What a reader gets of these values."""
        message = np.empty(self.nbytes(values.size), np.uint8)
        self.write(values, key, address, message)
        return self.read(message)


@dataclass(frozen=True, slots=True)
class Halves(Format):
    """Floats of 16 bits. As in Horovod, a value beyond their range becomes infinite.

    Attributes:
        dtype: ``"float16"`` or ``"bfloat16"``.
    """

    dtype: str

    def nbytes(self, size: int) -> int:
        """Two for each value."""
        return 2 * size

    def write(self, values: Array, key: int, address: int, out: Bytes) -> None:
        """Round to the nearest."""
        with np.errstate(over="ignore"):
            out.view(dtype_of(self.dtype))[...] = values

    def read(self, message: Bytes) -> Array:
        """The values of a message, in float32."""
        return message.view(dtype_of(self.dtype)).astype(np.float32)

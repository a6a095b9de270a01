"""What the formats of a rounded mean have in common; ``scaled`` and ``rotated`` are the two."""

from __future__ import annotations

from abc import ABC, abstractmethod

import numpy as np

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array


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

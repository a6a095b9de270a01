"""The interface of all codecs, and their table.

A codec of gossip is chosen by ``wire_dtype``, one of an all-reduce by ``Stage.codec``. To add one,
write a file in this folder that subclasses ``Codec`` and enters an instance into ``CODECS``, and
give it a row in ``tests/compression/test_codecs.py``.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

import numpy as np

from gossip_hvd import seeded_random
from gossip_hvd.buffer.layout import ALIGN, Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, Scattered, dtype_of
from gossip_hvd.buffer.numpy_compat import cast_into
from gossip_hvd.compression.rows import Rows

KEYS = 1 << 33
"""Index of the random numbers for keys; topologies and lattices use smaller ones."""

MANY = 1 << 16
"""A number of values that is a multiple of every codec's block."""


def key_of(seed: int, number: int, node: int) -> int:
    """The key with which a node quantizes in round ``number``; it quantizes each value once."""
    return seeded_random.word(seed, number, node, KEYS)


class Side(NamedTuple):
    """Side information: what a codec is told beside the values or the message.

    A receiver knows none of the sender's, unless the codec is ``relative``.

    Attributes:
        key: of the random numbers.
        address: of the first value's first byte in the model.
        own: for a relative codec, this node's values as its peers decode them, in float32;
            ``encode`` writes them.
        distances: for a relative codec, how far a peer's values are from these in each row;
            ``encode`` reads them, ``decode`` writes them.
        out: memory that ``decode`` may use for its result.
        rows: for a relative codec, those of the message; None if it holds one tensor.
        squares: for a normalized codec, the running mean squares of the values, which all nodes
            have alike; see ``normalized.py``.
    """

    key: int = 0
    address: int = 0
    own: Array | None = None
    distances: Array | None = None
    out: Array | None = None
    rows: Rows | None = None
    squares: Array | None = None


class Records(NamedTuple):
    """How a message consists of records of one size, each of which stands for some values.

    A record has a head, which may be empty, and a body. A message has all heads, then all bodies,
    and then any other bytes.

    Attributes:
        number: of the records.
        head, body: those of a record whose values are all zero.
    """

    number: int
    head: bytes
    body: bytes


class Codec(ABC):
    """Turns the values of a chunk into a message, and back.

    A chunk is 1-D, and begins and ends at a multiple of 64 bytes in the model. The simulation of an
    all-reduce encodes neighbouring chunks in one call, and must get the same values.

    Attributes:
        bits: of each value, without what a block of them shares.
        gossips: whether its name is a ``wire_dtype``.
        relative: whether a message is decoded against the receiver's own values, which may fail.
        sparse: whether it leaves values out. It then belongs to a ``sparse_sum``.
        gain: the most by which it enlarges a value before it rounds it.
    """

    bits: int
    gossips: ClassVar[bool] = True
    relative: ClassVar[bool] = False
    sparse: ClassVar[bool] = False
    gain: ClassVar[float] = 1.0

    @property
    def most(self) -> int:
        """For a codec that writes integers: L, their largest magnitude."""
        return (1 << self.bits - 1) - 1

    @property
    def peaks(self) -> tuple[float, float]:
        """The range of a block's largest magnitude in which it neither vanishes nor overflows."""
        return 2.0**-100, 2.0**110

    def fitted(self, chunks: Sequence[Chunk], layout: Layout | None = None) -> Codec:
        """The codec for one message with these neighbouring chunks, which have one dtype."""
        return self

    @property
    def dtype(self) -> np.dtype[Any] | None:
        """If a message is an array of the values, its dtype: it is then mixed without decoding."""
        return None

    @abstractmethod
    def nbytes(self, size: int) -> int:
        """Bytes of a message of ``size`` values."""

    @property
    def bytes_per_value(self) -> float:
        """In a long message."""
        return self.nbytes(MANY) / MANY

    @abstractmethod
    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """Write the message for ``values``, which may have any floating dtype."""

    @abstractmethod
    def decode(self, message: Bytes, side: Side) -> Array:
        """The values of a message: in float32, unless the codec has a ``dtype``."""

    def records(self, size: int) -> Records | None:
        """The records of a message of ``size`` values; None if empty ones cannot be left out."""
        return None

    def add(self, message: Bytes, weight: float, out: Array) -> None:
        """``out ← out + weight · values``, in float32."""
        out += np.float32(weight) * self.decode(message, Side())

    def summed(self, messages: Mapping[int, Bytes], shares: Sequence[float], size: int) -> Array:
        """Σ πⱼ cⱼ over the nodes' messages, in the nodes' order; without shares, their mean."""
        total = np.zeros(size, np.float32)
        for node in sorted(messages):
            self.add(messages[node], shares[node] if shares else 1 / len(messages), total)
        return total

    def quantized(
        self, values: Array, key: int, address: int = 0, squares: Array | None = None
    ) -> Array:
        """What a receiver gets of these values; not for a relative codec."""
        message = np.empty(self.nbytes(values.size), np.uint8)
        self.encode(values, message, Side(key, address, squares=squares))
        return self.decode(message, Side(out=np.empty(values.size, np.float32), squares=squares))


class BlockCodec(Codec):
    """A codec in which each block of neighbouring values has a scale of its own.

    Attributes:
        itemsize: bytes of a value in memory.
    """

    itemsize: int

    @property
    def block(self) -> int:
        """Values that share a scale; tensors begin at multiples of it."""
        return min(16, ALIGN // self.itemsize)

    def first_number(self, side: Side) -> int:
        """Return the number from which the first value is rounded at random; the next count on."""
        return (side.key + side.address // self.itemsize) % 2**32

    @abstractmethod
    def size_of(self, message: Bytes) -> int:
        """Return the number of values in a message."""

    @property
    def range_loops(self) -> tuple[str, str]:
        """The names of the C functions that encode and decode a part of a message.

        They take n values of a message of ``size``, from the index ``at`` on, which is a multiple
        of 768.
        """
        return "gossip_encode_range", "gossip_decode_range"


class FusedCodec(Codec):
    """A codec of an all-reduce whose loops read and write float32 tensors where they lie."""

    @abstractmethod
    def encode_mean(self, x: Scattered, received: Sequence[Bytes], out: Bytes, side: Side) -> None:
        """Encode what ``mixing.mean`` gives for x and the received messages, which may be none."""

    @abstractmethod
    def decode_into(self, message: Bytes, x: Scattered, side: Side) -> None:
        """Replace x by the values of a message."""


class Plain(Codec):
    """A message is an array of the values, in the dtype of that name."""

    def __init__(self, name: str) -> None:
        self._dtype = dtype_of(name)
        self.bits = 8 * self._dtype.itemsize

    @property
    def dtype(self) -> np.dtype[Any]:
        """Of the array."""
        return self._dtype

    def nbytes(self, size: int) -> int:
        """Those of the array."""
        return size * self._dtype.itemsize

    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """Round to the nearest; raises FloatingPointError if a finite value becomes infinite."""
        cast_into(values, out=out.view(self._dtype))

    def decode(self, message: Bytes, side: Side) -> Array:
        """The message itself."""
        return message.view(self._dtype)


CODECS: dict[str, Codec] = {}
"""Every codec by its name."""

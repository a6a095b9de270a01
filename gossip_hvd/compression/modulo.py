"""Modulo quantization to 8, 6 or 4 bits; the receiver decodes against its own weights.

A *row* (``rows.py``) has a lattice of its own: the points s (κ + o) for all integers κ. Its
step s comes with the message. The offset o in [0, 1) is known to both sides and is new in every
round. The sender replaces x by the nearest point, x̂ = s (κ + o), and sends κ mod 2ᵏ. The receiver
takes the point of this class that is nearest to its own value. This is x̂ itself, to the bit, if the
two values differ by less than about 2ᵏ⁻¹ s. So a value costs k bits, however large it is.

A row also carries a hash of its κ. If the receiver finds another one, the values are too far apart,
and it must ask for the row in full.

Since o is random, the error x̂ − x is uniform in ± s/2 and has no preferred sign. Mixing uses x̂ for
the sender's own values too, x ← x + w (x̂ⱼ − x̂ᵢ), so the mean over nodes stays exact.

The one point that is nearest to zero stands for 0 itself. So a weight that is zero on all nodes,
such as a pruned one, stays zero. A value that is rounded to this point has an error of up to s.

Lu and De Sa, "Moniqua: modulo quantized communication in decentralized SGD", ICML 2020 (arXiv
2002.11787). There one step serves the whole model, and must suit its largest difference.

κ is read from the bits of a float32: adding 1.5 · 2²³ to a number below 2²² rounds it to an
integer, which is then the low part of the sum's bits. IEEE 754 defines every operation here, so all
processors find the same bits. The loops are in ``modulo.c``.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np

from gossip_hvd import seeded_random
from gossip_hvd.buffer import mixing
from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, Scattered, pointer
from gossip_hvd.buffer.threads import threads_for
from gossip_hvd.compression.codec import CODECS, Side
from gossip_hvd.compression.relative import RelativeCodec
from gossip_hvd.compression.rows import ROW as ROW
from gossip_hvd.compression.rows import Rows
from gossip_hvd.compression.rows import rows_of as rows_of

HEAD = np.dtype([("step", np.float32), ("hash", np.uint32)])
"""What comes with every row, beside its residues."""

MAGIC = np.float32(1.5 * 2**23)

FINEST = np.float32(2.0**-20)
"""The smallest step, relative to the row's values: κ must stay below 2²²."""

TINY = np.float32(2.0**-100)

OFFSETS = 1 << 32
"""Index of the random numbers for offsets; topologies use smaller ones."""

FACTORS = np.random.SeedSequence(20021178).generate_state(ROW, np.uint32) | np.uint32(1)
"""Odd numbers. A row's hash is a part of the sum of their products with all κ, and the step."""

_FACTORS = pointer(FACTORS)


@dataclass(frozen=True)
class Modulo(RelativeCodec):
    """Modulo quantization. Its key is 256 o, as ``key`` draws it.

    Attributes:
        bits: 8, 6 or 4.
        margin: a larger one makes the steps larger, a smaller one makes more rows travel in full.
    """

    bits: int
    margin: float

    @property
    def reach(self) -> float:
        """The largest difference of two values that is always read right, in steps."""
        return 2.0 ** (self.bits - 1) - 2.5

    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """Write the residues of ``values``, and x̂ to ``side.own``, which may be ``values``.

        No receiver can decode a row whose distance is infinite.
        """
        sent = side.own
        assert sent is not None
        assert side.distances is not None
        if sent is not values and not mixing.fit(values, sent):
            sent[...] = values
            values = sent
        reach = ctypes.c_float(self.reach)
        library().gossip_write(*self._arguments(out, side), _address(values), reach)

    def decode(self, message: Bytes, side: Side) -> Array:
        """The sender's x̂; wrong in the rows whose ``side.distances`` become infinite."""
        assert side.own is not None
        out = np.empty_like(side.own) if side.out is None else side.out
        self.measure(message, side, out)
        return out

    def measure(self, message: Bytes, side: Side, out: Array | None = None) -> None:
        """Find only ``side.distances``: the largest difference of the two nodes in each row."""
        assert side.distances is not None
        library().gossip_read(*self._arguments(message, side), _address(out))

    @property
    def can_mix(self) -> bool:
        """See ``RelativeCodec``."""
        return True

    def mix(
        self,
        message: Bytes,
        side: Side,
        again: Array | None,
        weight: float,
        x: Scattered,
        *,
        renews: bool = False,
        ahead: Array | None = None,
        momentum: float = 0.0,
    ) -> bool:
        """See ``RelativeCodec``."""
        how = _address(again), ctypes.c_float(weight), int(renews)
        drift = _address(ahead), ctypes.c_float(momentum)
        return bool(library().gossip_mix(*self._arguments(message, side), *how, *drift, *x))

    def key(self, seed: int, number: int) -> int:
        """256 o."""
        return seeded_random.uniform_integer(256, seed, number, 0, OFFSETS)

    def coarsest(self, messages: Iterable[Bytes], rows: Rows) -> Array:
        """The largest step s of each row."""
        steps = [one[: rows.count * HEAD.itemsize].view(HEAD)["step"] for one in messages]
        found: Array = np.max(steps, axis=0, where=np.isfinite(steps), initial=0)
        return found

    def _arguments(self, message: Bytes, side: Side) -> tuple[Any, ...]:
        """Return those with which every function of ``modulo.c`` begins."""
        assert side.own is not None
        rows = side.rows or Rows(side.own.size)
        of_message = _address(message), pointer(rows.sizes), ctypes.c_long(rows.count), self.bits
        lattice = ctypes.c_float(side.key / 256), _FACTORS
        of_node = _address(side.own), _address(side.distances)
        return *of_message, *lattice, *of_node, threads_for(rows.size)


WIDTHS = {"int8": Modulo(8, 2.0), "int6": Modulo(6, 1.75), "int4": Modulo(4, 1.25)}
CODECS.update(WIDTHS)


def _address(array: Array | None) -> Any:
    """Return a contiguous array as the argument of a C function, even if it is read-only."""
    if array is None:
        return None
    return pointer(array) if array.flags.writeable else ctypes.c_void_p(array.ctypes.data)


def pack(low: Bytes, bits: int) -> Bytes:
    """The lowest bits of each row's bytes; its last half or quarter fills the free bits."""
    if bits == 8:
        return low
    if bits == 4:
        first, second = np.split(low, 2, axis=1)
        return first & 15 | second << 4
    *three, last = np.split(low, 4, axis=1)
    parts = [part & 63 | (last >> 2 * i & 3) << 6 for i, part in enumerate(three)]
    return np.concatenate(parts, axis=1)


def unpack(packed: Bytes, bits: int) -> Bytes:
    """The inverse of ``pack``; the bits above the lowest have any value."""
    if bits == 8:
        return packed
    if bits == 4:
        return np.concatenate([packed, packed >> 4], axis=1)
    a, b, c = np.split(packed, 3, axis=1)
    return np.concatenate([packed, a >> 6 | b >> 6 << 2 | c >> 6 << 4], axis=1)

"""How many bytes values take on the wire."""

from __future__ import annotations

from gossip_hvd.buffer.layout import ALIGN, Chunk
from gossip_hvd.compression.codec import Codec
from gossip_hvd.engine.arithmetic.chunks import codec_of, mean_codec, wire_dtypes
from gossip_hvd.methods.plan import WEIGHTS


def _chunk(dtype: str) -> Chunk:
    return Chunk(0, 0, 0, ALIGN, dtype)


BITS = {name: codec_of(name, WEIGHTS, _chunk("float32")).bits for name in wire_dtypes()}
"""Bits of one weight, by the name of a wire dtype."""


def wire_bytes(
    nbytes: float, dtype: str, itemsize: int, wire_dtype: str | None, slot: str = WEIGHTS
) -> float:
    """The bytes that values take on the wire.

    Args:
        nbytes: what they take in memory.
        dtype: their NumPy name.
        itemsize: bytes of one value in memory.
        wire_dtype: how they are rounded; None for not at all.
        slot: to which they belong.

    Returns:
        Bytes, without the parts of integers that must be sent again in full.

    Raises:
        ConfigError: if there is no such wire dtype.

    Example:
        >>> from gossip_hvd.tools.costs.wires import wire_bytes
        >>> wire_bytes(4096, "float32", 4, "bfloat16"), wire_bytes(4096, "float32", 4, "int8")
        (2048.0, 1040.0)
    """
    if wire_dtype is None:
        return nbytes
    return nbytes / itemsize * codec_of(wire_dtype, slot, _chunk(dtype)).bytes_per_value


def mean_bytes(nbytes: float, dtype: str, itemsize: int, codec: str | Codec | None) -> float:
    """As ``wire_bytes``, in a stage of a mean with the codec of that name."""
    found = mean_codec(codec, [_chunk(dtype)], None)
    return nbytes if found is None else nbytes / itemsize * found.bytes_per_value


def is_encoded(wire_dtype: str | None) -> bool:
    """Whether weights are encoded from a float32 copy, and not just sent in some dtype."""
    return codec_of(wire_dtype, WEIGHTS, _chunk("float32")).dtype is None

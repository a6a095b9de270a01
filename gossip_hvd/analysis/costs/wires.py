"""How many bytes values take on the wire."""

from __future__ import annotations

from gossip_hvd.buffer.residues import HEAD, ROW, WIDTHS
from gossip_hvd.engine.widths import NARROW
from gossip_hvd.errors import unknown
from gossip_hvd.methods.plan import WEIGHTS

FLOATS = {"bfloat16": 16, "float16": 16}
"""Bits of one value on the wires of 16 bits, which round float32 and float64 only."""

BITS = FLOATS | {name: WIDTHS[slots[WEIGHTS]].bits for name, slots in NARROW.items()}
"""Bits of one weight, by the name of a wire dtype."""


def wire_bytes(nbytes: float, dtype: str, itemsize: int, wire_dtype: str | None) -> float:
    """The bytes that values take on the wire.

    Args:
        nbytes: what they take in memory.
        dtype: their NumPy name.
        itemsize: bytes of one value in memory.
        wire_dtype: how they are rounded; None for not at all.

    Returns:
        Bytes, without the parts of integers that must be sent again in full.

    Raises:
        ConfigError: if there is no such wire dtype.

    Example:
        >>> from gossip_hvd.analysis.costs.wires import wire_bytes
        >>> wire_bytes(4096, "float32", 4, "bfloat16"), wire_bytes(4096, "float32", 4, "int8")
        (2048.0, 1040.0)
    """
    if wire_dtype is None or (wire_dtype in FLOATS and dtype not in ("float32", "float64")):
        return nbytes
    if wire_dtype not in BITS:
        raise unknown("wire_dtype", wire_dtype, BITS)
    values = nbytes / itemsize
    heads = 0.0 if wire_dtype in FLOATS else values / ROW * HEAD.itemsize
    return heads + values * BITS[wire_dtype] / 8

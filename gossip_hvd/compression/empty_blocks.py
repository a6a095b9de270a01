"""Leaves the records that stand for zeros out of a message, and puts them back.

A *compact* message has one bit for each record, which is 1 unless it is empty; then the bytes that
belong to no record; and then the head and the body of each record that is not empty.
The loops are in ``empty_blocks.c``.
"""

from __future__ import annotations

import ctypes

import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import pointer
from gossip_hvd.compression.codec import Records


def compacted(message: Bytes, records: Records) -> Bytes:
    """Return the compact form of a message, in new memory."""
    flags, start = _sizes(message, records)
    compact = np.empty(flags + message.size, np.uint8)
    compact[flags:start] = message[message.size - (start - flags) :]
    filled = library().gossip_compact(*_arguments(message, compact, records))
    return compact[: start + filled * _width(records)].copy()


def compact_size(beginning: Bytes, message: Bytes, records: Records) -> int:
    """Return the bytes of a compact message, from its flags; ``message`` has the full size."""
    flags, start = _sizes(message, records)
    return start + int(np.count_nonzero(np.unpackbits(beginning[:flags]))) * _width(records)


def expand(compact: Bytes, message: Bytes, records: Records) -> None:
    """Write the message that has this compact form; more bytes may follow that."""
    flags, start = _sizes(message, records)
    message[message.size - (start - flags) :] = compact[flags:start]
    library().gossip_expand(*_arguments(message, compact, records))


def _width(records: Records) -> int:
    return len(records.head) + len(records.body)


def _sizes(message: Bytes, records: Records) -> tuple[int, int]:
    """Return the bytes of the flags, and the index of the first record in the compact form."""
    flags = -(-records.number // 8)
    return flags, flags + message.size - records.number * _width(records)


def _arguments(message: Bytes, compact: Bytes, records: Records) -> tuple[object, ...]:
    sizes = records.number, len(records.head), len(records.body), _sizes(message, records)[1]
    empty = records.head + records.body
    return pointer(message), pointer(compact), empty, *map(ctypes.c_long, sizes)

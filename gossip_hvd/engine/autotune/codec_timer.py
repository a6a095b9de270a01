"""Measures how long this processor takes to quantize and to mix weights."""

from __future__ import annotations

from collections.abc import Callable
from statistics import median

import numpy as np

from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.compression.rows import rows_of
from gossip_hvd.tuning.measurements import CodecTimes

CHUNKS, VALUES = 9, 1 << 16
"""The chunks that are timed, whose median counts, and the values of each."""


def seconds_per_value(clock: Callable[[], float]) -> CodecTimes:
    """Return the times for one weight, from a trial on random ones that takes some milliseconds."""
    codec = WIDTHS["int4"]
    weights = np.random.default_rng(0).random((CHUNKS, VALUES), np.float32)
    sent, received = np.ones_like(weights), np.ones_like(weights)
    message = np.ones(codec.nbytes(VALUES), np.uint8)
    mixing, quantizing = [], []
    for own, snapshot, theirs in zip(weights, sent, received, strict=True):
        side = Side(own=snapshot, distances=np.full(rows_of(VALUES), 0.01, np.float32), out=theirs)
        began = clock()
        snapshot[...] = own
        own += theirs
        mixed = clock()
        codec.encode(own, message, side)
        codec.decode(message, side)
        mixing.append(mixed - began)
        quantizing.append(clock() - mixed)
    return CodecTimes(median(mixing) / VALUES, median(quantizing) / VALUES)

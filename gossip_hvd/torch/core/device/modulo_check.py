"""Compares a GPU's quantization with the host's, before a rank relies on it.

Nodes decode each other's messages only if they round alike, and a device or a version of Triton
might round otherwise.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, difference, dtype_of
from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.modulo import HEAD, Modulo
from gossip_hvd.compression.relative import completed
from gossip_hvd.compression.rows import ROW, Rows
from gossip_hvd.torch.core.device.mixing_check import Queue
from gossip_hvd.torch.core.device.modulo import Quantizer


class Sample(NamedTuple):
    """One chunk of two nodes.

    Attributes:
        rows: of the chunk.
        values: of each node, in the dtype of the weights.
        distances: that each node expects in each row.
        key: of the round.
        weight: of the second node, with which the first one mixes.
    """

    rows: Rows
    values: Array
    distances: Array
    key: int = 77
    weight: float = 0.5


def sample_of(dtype: str) -> Sample:
    """Return rows of many sizes and distances; some cannot be read, and some are not finite."""
    random, rows = np.random.default_rng(0), Rows(32, 29 * ROW + 96, 2 * ROW)
    scales = 10 ** random.uniform(-6, 2, rows.count)
    apart = scales * 10 ** random.uniform(-4, 0, rows.count)
    values = rows.spread(scales) * random.normal(size=rows.size)
    values = values + rows.spread(apart) * random.uniform(-0.5, 0.5, (2, rows.size))
    values[:, ::7], values[:, 5::1001], values[:, 600] = 0, 1e-40, -np.inf
    values[1, 1200] = np.nan
    distances = apart * random.choice([0, 0.3, 1, 2, 2, np.inf], (2, rows.count))
    return Sample(rows, values.astype(dtype_of(dtype)), distances.astype(np.float32))


def first_difference(quantizer: Quantizer, sample: Sample, queue: Queue) -> str:
    """Say which result of the GPU first differs from the host's; empty if none does."""
    codec, (rows, values, known, key, weight) = quantizer.codec, sample
    written = np.empty((3, codec.nbytes(rows.size, rows)), np.uint8)
    own, theirs = sent = np.empty((2, rows.size), np.float32)
    for i in range(2):
        codec.encode(values[i], written[i], Side(key, 0, sent[i], known[i], rows=rows))

    batch, padded = quantizer.batch(key, [rows]), np.zeros((rows.count, ROW), values.dtype)
    padded[np.arange(ROW) < rows.sizes[:, None]] = values[0]
    encoded = queue(lambda: batch.encode(quantizer.upload([padded.ravel()]), known[0])).wait()
    batch.write(encoded, [written[2]])
    if _readable(written[2], rows, codec) != _readable(written[0], rows, codec):
        return "the message"
    if not _are_equal(batch.values_in(queue(lambda: batch.own_rows(None)).wait(), None), own):
        return "the quantized values"

    distances, received = np.empty(rows.count, np.float32), batch.received([written[1]])
    codec.measure(written[1], Side(key, 0, own, distances, rows=rows))
    found = batch.distances(queue(lambda: batch.decode(received)).wait(), received)
    if not _are_equal(found, distances):
        return "the decoded rows"

    unread = np.isinf(distances)
    term = weight, np.flatnonzero(unread), theirs[rows.spread(unread)]
    (of_unread,) = queue(lambda: batch.difference([term])).wait()
    if isinstance(of_unread, torch.Tensor):
        found[unread] = of_unread.numpy().view(np.float32)
    if not _are_equal(found, completed(distances, theirs, own, rows)):
        return "the distances"
    own, theirs = (codec.for_mixing(sent[i], written[i], rows, quantizer.dtype) for i in range(2))
    with np.errstate(invalid="ignore", over="ignore"):
        difference(own, [theirs], [weight], out=(change := np.empty_like(own)))

    def on_host(compute: Callable[[], torch.Tensor]) -> Array:
        return batch.values_in(queue(lambda: batch.copy_to_host(compute())).wait(), None)

    pairs = (on_host(batch.take_change), change), (on_host(batch.subtracted), own)
    return "" if all(_are_equal(*pair) for pair in pairs) else "the mixed values"


def _readable(message: Bytes, rows: Rows, codec: Modulo) -> list[bytes]:
    """Return a message without the hashes and residues of rows that no receiver reads."""
    heads, residues = np.split(message, [rows.count * HEAD.itemsize])
    steps = heads.view(HEAD)["step"]
    of_residues = np.repeat(np.isfinite(steps), rows.sizes * codec.bits // 8)
    parts = steps, heads.view(HEAD)[np.isfinite(steps)], residues[of_residues]
    return [part.tobytes() for part in parts]


def _are_equal(one: Array, other: Array) -> bool:
    """Compare numbers; processors differ in the bits of their NaNs."""
    return bool(np.array_equal(one, other, equal_nan=True))

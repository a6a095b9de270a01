"""Floats of 16 bits: for gossip, and for an all-reduce with ``Compression.fp16`` or ``bits=16``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

import numpy as np

from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.codec import CODECS, Codec, Plain, Side


class Floats(Plain):
    """Rounds float32 and float64; a model that has 16 bits already is sent as it is."""

    def fitted(self, chunks: Sequence[Chunk], layout: Layout | None = None) -> Codec:
        """See ``Codec``."""
        own = chunks[0].dtype
        return self if own in ("float32", "float64") else Plain(own)


class Halves(Plain):
    """As in Horovod, a value beyond their range becomes infinite, which a loss scaler expects."""

    gossips: ClassVar[bool] = False

    def fitted(self, chunks: Sequence[Chunk], layout: Layout | None = None) -> Codec:
        """Gradients in bfloat16 stay so."""
        return Halves("bfloat16") if chunks[0].dtype == "bfloat16" else self

    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """Round to the nearest."""
        with np.errstate(over="ignore"):
            out.view(self.dtype)[...] = values


class WideHalves(Halves):
    """Rounds float32 to bfloat16, which has the same range, so no gradient needs a check."""

    def fitted(self, chunks: Sequence[Chunk], layout: Layout | None = None) -> Codec:
        """Other dtypes are sent as they are."""
        return self if chunks[0].dtype == "float32" else Plain(chunks[0].dtype)


CODECS.update(bfloat16=Floats("bfloat16"), float16=Floats("float16"))
CODECS.update(half=Halves("float16"), wide_half=WideHalves("bfloat16"))

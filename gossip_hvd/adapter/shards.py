"""Starts a ring shuffle over all ranks of the running job, for all frameworks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.job import session
from gossip_hvd.job.agreement import require_agreement
from gossip_hvd.job.shuffle import RingShuffle


def ring_of(
    shard: Sequence[NDArray[np.uint8]], kinds: Sequence[Any], batch: int, seed: int
) -> RingShuffle:
    """Start the ring shuffle of this rank's shard; ``shutdown`` stops it.

    Args:
        shard: see ``RingShuffle``.
        kinds: shape and dtype of each array; compared between ranks as text.
        batch: number of samples in a batch.
        seed: seed of the order of samples.

    Raises:
        ConfigError: on every rank, if shards differ in size, shape or dtype.
    """
    current = session.current()
    facts: dict[str, object] = {"batch_size": batch, "seed": seed, "arrays": len(shard)}
    facts |= {f"array {i} of this rank's samples": str(kind) for i, kind in enumerate(kinds)}
    require_agreement(current.world, "RingShuffledDataset", facts)
    ring = current.shuffle(shard, batch, seed)
    ring.start()
    current.closers[f"ring shuffle {len(current.closers)}"] = ring.close
    return ring

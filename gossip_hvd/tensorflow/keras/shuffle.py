"""``RingShuffledDataset``: samples in memory that move from rank to rank, for ``fit``."""

from __future__ import annotations

from typing import Any

import keras
import numpy as np

from gossip_hvd.adapter.shards import ring_of
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.errors import ConfigError

__all__ = ["RingShuffledDataset"]


class RingShuffledDataset(keras.utils.Sequence):  # type: ignore[misc]
    """Batches of samples that move on to the neighbouring rank after use.

    Every rank holds a part of the samples in memory. With p ranks, each has seen all samples after
    p epochs. This is the sample shuffle of GossipGraD (Daily et al., 2018, arXiv 1803.05880); see
    ``gossip_hvd.job.shuffle``.

    An epoch begins whenever Keras begins to read the data. On PyTorch the first ``fit`` reads one
    batch to build the model, and this counts as an epoch: the samples move once more.

    Args:
        arrays: this rank's samples, such as images and labels, equally many on all ranks. They are
            copied.
        batch_size: the number of samples in a batch; the last batch may be smaller.
        seed: of the order of samples.

    Raises:
        ConfigError: on every rank, if the numbers of samples, shapes or dtypes differ between
            ranks; and before Keras 3.5, which does not tell a dataset when an epoch begins.

    Example:
        >>> from gossip_hvd.tensorflow.keras.shuffle import RingShuffledDataset
        >>> data = RingShuffledDataset(np.zeros((8, 28, 28)), np.zeros(8), batch_size=4)
        >>> len(data)  # batches; pass data to model.fit
        2
    """

    def __init__(self, *arrays: Any, batch_size: int, seed: int = 0) -> None:
        if not hasattr(keras.utils.Sequence, "on_epoch_begin"):
            raise ConfigError(
                f"RingShuffledDataset needs Keras 3.5 or newer: Keras {keras.__version__} does not "
                "tell a dataset when an epoch begins. Give each rank a shard of its own instead."
            )
        super().__init__()
        self._arrays = [np.array(a, order="C") for a in arrays]
        shard = [a.reshape(len(a), -1).view(np.uint8) for a in self._arrays]
        kinds = [f"{a.shape} {a.dtype}" for a in self._arrays]
        self._ring = ring_of(shard, kinds, batch_size, seed)
        self._training = False

    def __len__(self) -> int:
        """The number of batches in an epoch."""
        return len(self._ring)

    def __getitem__(self, place: int) -> tuple[Array, ...]:
        """One batch; outside an epoch, when Keras only looks at shapes, no samples move."""
        if self._training:
            return self._ring.take(place, self._read)
        return self._read(slice(0, self._ring.batch))

    def on_epoch_begin(self) -> None:
        """Begin an epoch; Keras calls this."""
        self._ring.begin()
        self._training = True

    def on_epoch_end(self) -> None:
        """Wait until all samples have moved on; Keras calls this."""
        self._training = False
        self._ring.finish()

    def _read(self, rows: Any) -> tuple[Array, ...]:
        return tuple(np.array(a[rows]) for a in self._arrays)

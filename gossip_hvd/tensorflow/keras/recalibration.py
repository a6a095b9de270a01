"""``recalibrate_batch_norm``: batch norm's statistics, measured again for merged weights."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np

from gossip_hvd.errors import ConfigError
from gossip_hvd.tensorflow.keras.values import allreduce
from gossip_hvd.tensorflow.keras.versions import ops, version_of
from gossip_hvd.tensorflow.variables import dtype_name


def recalibrate_batch_norm(model: Any, data: Iterable[Any]) -> None:
    """Measure batch norm's statistics again, over the batches of all ranks; all ranks must call.

    Replicas have different statistics, and neither one of them nor their mean fits the merged
    weights. Call this after the replicas have been merged.

    Args:
        model: a Keras model, with equal weights on all ranks.
        data: this rank's batches: inputs, or tuples that begin with them. Ranks may have different
            numbers of batches; every batch counts equally.

    Raises:
        ConfigError: on every rank, if no rank has a batch.

    Example:
        >>> model = keras.Sequential([keras.Input((2,)), keras.layers.BatchNormalization()])
        >>> hvd.recalibrate_batch_norm(model, [np.full((8, 2), 3.0)])
        >>> model.layers[0].moving_mean.numpy()
        array([3., 3.], dtype=float32)
    """
    kind = version_of(model).keras.layers.BatchNormalization
    layers = [layer for layer in model._flatten_layers() if isinstance(layer, kind)]
    if not layers:
        return
    momenta, count = [layer.momentum for layer in layers], 0
    try:
        for batch in data:
            for layer in layers:  # so that it keeps the mean of all batches
                layer.momentum = count / (count + 1)
            model(batch[0] if isinstance(batch, tuple | list) else batch, training=True)
            count += 1
    finally:
        for layer, momentum in zip(layers, momenta, strict=True):
            layer.momentum = momentum
    statistics = [v for layer in layers for v in (layer.moving_mean, layer.moving_variance)]
    own = [np.asarray(ops.convert_to_numpy(v), np.float64) for v in statistics]
    mine = np.concatenate([[1.0], *own]) * count
    added = allreduce(mine, name="gossip_hvd.recalibrate", average=False)
    total = ops.convert_to_numpy(added)
    if not total[0]:
        raise ConfigError("recalibrate_batch_norm: no rank's data has a batch.")
    ends = np.cumsum([v.size for v in own])[:-1]
    for variable, value in zip(statistics, np.split(total[1:] / total[0], ends), strict=True):
        variable.assign(value.astype(dtype_name(variable)))

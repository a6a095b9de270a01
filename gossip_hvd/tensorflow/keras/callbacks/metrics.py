"""``MetricAverageCallback``: metrics that are the mean over all ranks."""

from __future__ import annotations

from typing import Any

from gossip_hvd.job import session
from gossip_hvd.job.agreement import require_agreement
from gossip_hvd.tensorflow.keras.callbacks.base import Callback


class MetricAverageCallback(Callback):
    """Average the metrics of each epoch over all ranks.

    All ranks then have the same numbers, to the bit. Put it before callbacks that decide by
    metrics, such as ``EarlyStopping`` and ``ReduceLROnPlateau``, so that all ranks decide the same.

    Args:
        device: Horovod's argument; without effect.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile(hvd.DistributedOptimizer("sgd"), "mse")
        >>> callbacks = [hvd.callbacks.MetricAverageCallback()]
        >>> history = model.fit(np.ones((8, 4)), np.ones((8, 2)), callbacks=callbacks, verbose=0)
    """

    def __init__(self, device: str = "") -> None:
        super().__init__()

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Replace every number by its mean over ranks."""
        if not logs:
            return
        names = sorted(name for name, value in logs.items() if _is_number(value))
        world = session.current().world
        require_agreement(world, "MetricAverageCallback", {"the names of metrics": names})
        total = world.sum([float(logs[name]) for name in names], "MetricAverageCallback")
        logs.update(zip(names, (float(value) / world.size for value in total), strict=True))


def _is_number(value: Any) -> bool:
    try:
        float(value)
    except (TypeError, ValueError):
        return False
    return True

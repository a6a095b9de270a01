"""``BestModelCheckpoint``: the best model so far, by a metric that all ranks see."""

from __future__ import annotations

from typing import Any

import keras

from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.callbacks.base import keep_outside_xla


class BestModelCheckpoint(keras.callbacks.ModelCheckpoint):  # type: ignore[misc]
    """Save the model on rank 0 whenever a metric is better than ever before.

    Put ``MetricAverageCallback`` before it, so that the metric is that of all ranks. The saved
    model is rank 0's replica; with ``GossipCallback(merge=1)`` the metric is that of the merged
    model.

    Args:
        monitor: the name of the metric.
        verbose: above 0, print a line for each saved model.
        save_weights_only: whether to save a ``.weights.h5`` file in place of a whole model.
        mode: ``"min"``, ``"max"`` or ``"auto"``: which values are better.
        save_freq: ``"epoch"``, or a number of batches.
        filepath: where to save. It may be set later, as an attribute, as Horovod's estimators do.

    Example:
        >>> import tempfile
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile(hvd.DistributedOptimizer("sgd"), "mse")
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     best = hvd.callbacks.BestModelCheckpoint("loss", filepath=f"{folder}/best.keras")
        ...     history = model.fit(np.ones((8, 4)), np.ones((8, 2)), callbacks=[best], verbose=0)
    """

    def __init__(
        self,
        monitor: str = "val_loss",
        verbose: int = 0,
        save_weights_only: bool = False,
        mode: str = "auto",
        save_freq: str | int = "epoch",
        filepath: Any = None,
    ) -> None:
        # Keras 3 checks the file's ending at once.
        unnamed = "unnamed.weights.h5" if save_weights_only else "unnamed.keras"
        super().__init__(
            filepath=unnamed if filepath is None else filepath,
            monitor=monitor,
            verbose=verbose,
            save_best_only=True,
            save_weights_only=save_weights_only,
            mode=mode,
            save_freq=save_freq,
        )
        self.filepath = filepath

    def set_model(self, model: Any) -> None:
        """Keras's ``set_model``, which comes before the training step is traced."""
        super().set_model(model)
        keep_outside_xla(model)

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Check that there is a path.

        Raises:
            ConfigError: if ``filepath`` is not set.
        """
        if self.filepath is None:
            raise ConfigError("BestModelCheckpoint: set its filepath before training begins.")
        self.filepath = str(self.filepath)
        super().on_train_begin(logs)

    def _save_model(self, epoch: int, batch: int | None, logs: dict[str, Any]) -> None:
        if session.current().world.rank == 0:
            super()._save_model(epoch, batch, logs)

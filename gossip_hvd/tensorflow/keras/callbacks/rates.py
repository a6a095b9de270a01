"""Learning rates for many ranks: a schedule by epochs, and the gradual warm-up of large batches.

The momentum is corrected where the velocity v ← μ v − γ g contains the learning rate γ: when γ
becomes γ', v is multiplied by γ'/γ once. Horovod multiplies μ for one step instead, with the same
result, except that Nesterov's look-ahead then gets the factor twice. In Keras 3 μ cannot be
changed, because it is part of the compiled step.

Reference: Goyal et al., "Accurate, large minibatch SGD: training ImageNet in 1 hour", 2017.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from gossip_hvd.job import session
from gossip_hvd.methods.plan import MOMENTUM
from gossip_hvd.tensorflow.keras.callbacks.base import Callback
from gossip_hvd.tensorflow.keras.versions import is_optimizer, ops, unscaled, version_of


class LearningRateScheduleCallback(Callback):
    """Set the learning rate to ``initial_lr * multiplier`` during some epochs.

    Args:
        initial_lr: the learning rate at multiplier 1.
        multiplier: a function of the epoch, or a constant c, which stands for c^(epoch −
            start_epoch).
        start_epoch: the first epoch in which the learning rate is set; epochs count from 0.
        end_epoch: the first epoch in which it is no longer set; None for never.
        staircase: whether to set it once an epoch. Otherwise it is set for every batch, and the
            multiplier is given fractions of epochs.
        momentum_correction: whether to correct the momentum of SGD and RMSprop (Goyal et al., 2017,
            section 3).
        steps_per_epoch: the number of batches; needed without ``staircase`` if Keras does not know
            it.

    Raises:
        ValueError: without ``initial_lr``.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile(hvd.DistributedOptimizer("sgd"), "mse")
        >>> schedule = hvd.callbacks.LearningRateScheduleCallback(0.5, 0.1, start_epoch=1)
        >>> data = np.ones((8, 4)), np.ones((8, 2))
        >>> history = model.fit(*data, epochs=3, callbacks=[schedule], verbose=0)
        >>> [round(rate, 3) for rate in history.history["lr"]]
        [0.01, 0.5, 0.05]
    """

    def __init__(
        self,
        initial_lr: float,
        multiplier: float | Callable[[float], float],
        start_epoch: int = 0,
        end_epoch: int | None = None,
        staircase: bool = True,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
    ) -> None:
        super().__init__()
        if initial_lr is None:
            raise ValueError("Parameter `initial_lr` is required")
        self.initial_lr = initial_lr
        self.start_epoch, self.end_epoch = start_epoch, end_epoch
        self.staircase, self.momentum_correction = staircase, momentum_correction
        self.steps_per_epoch = steps_per_epoch
        self.current_epoch = 0
        self.multiplier = (
            multiplier
            if callable(multiplier)
            else lambda epoch: float(multiplier) ** (epoch - start_epoch)
        )

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Find out how many batches an epoch has.

        Raises:
            ValueError: if Keras does not know it.
        """
        if not self.staircase and not self.steps_per_epoch:
            self.steps_per_epoch = self.params.get("steps")
            if not self.steps_per_epoch:
                raise ValueError(
                    "Could not autodetect the number of steps per epoch. Please specify the "
                    f"steps_per_epoch parameter to the {type(self).__name__}()."
                )

    def on_epoch_begin(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Remember the epoch."""
        self.current_epoch = epoch

    def on_train_batch_begin(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Set the learning rate, in the epochs and batches in which it is set."""
        over = self.end_epoch is not None and self.current_epoch >= self.end_epoch
        if self.current_epoch < self.start_epoch or over:
            return
        if not self.staircase:
            assert self.steps_per_epoch
            self._set(self.current_epoch + batch / self.steps_per_epoch)
        elif batch == 0:
            self._set(self.current_epoch)

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Add the learning rate to the logs, as ``lr``."""
        if logs is not None:
            logs["lr"] = self._rate()

    def _rate(self) -> float:
        return float(ops.convert_to_numpy(self.model.optimizer.learning_rate))

    def _set(self, epoch: float) -> None:
        old, new = self._rate(), self.initial_lr * self.multiplier(epoch)
        self.model.optimizer.learning_rate = new
        if self.momentum_correction and old and new != old:
            for velocity in _velocities(self.model.optimizer):
                velocity.assign(velocity * (new / old))


class LearningRateWarmupCallback(LearningRateScheduleCallback):
    """Raise the learning rate from ``initial_lr / size()`` to ``initial_lr``, batch by batch.

    This is the gradual warm-up for large batches of Goyal et al., "Accurate, large minibatch SGD",
    2017, section 2.2.

    Args:
        initial_lr: the learning rate after the warm-up, already multiplied by the number of ranks.
        warmup_epochs: the length of the warm-up, in epochs.
        momentum_correction: whether to correct the momentum of SGD and RMSprop, as in section 3.
        steps_per_epoch: the number of batches; needed if Keras does not know it.
        verbose: above 0, rank 0 prints a line when the warm-up is over.

    Example:
        >>> model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
        >>> model.compile(hvd.DistributedOptimizer("sgd"), "mse")
        >>> warmup = hvd.callbacks.LearningRateWarmupCallback(0.1 * hvd.size(), warmup_epochs=3)
        >>> history = model.fit(np.ones((8, 4)), np.ones((8, 2)), callbacks=[warmup], verbose=0)
    """

    def __init__(
        self,
        initial_lr: float,
        warmup_epochs: int = 5,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
        verbose: int = 0,
    ) -> None:
        def multiplier(epoch: float) -> float:
            # Counted from the end of the batch, so that the warm-up ends exactly at initial_lr.
            assert self.steps_per_epoch
            # Keras may run several batches at once, and calls this before the first of them.
            batches = version_of(self.model).steps_per_execution(self.model)
            batches = min(batches, round((math.floor(epoch) + 1 - epoch) * self.steps_per_epoch))
            epoch += batches / self.steps_per_epoch
            size = session.number("data_size")  # It stays when machines are lost or join.
            return 1.0 / size * (epoch * (size - 1) / warmup_epochs + 1)

        super().__init__(
            initial_lr,
            multiplier,
            end_epoch=warmup_epochs,
            staircase=False,
            momentum_correction=momentum_correction,
            steps_per_epoch=steps_per_epoch,
        )
        self.verbose = verbose

    def on_epoch_end(self, epoch: int, logs: dict[str, Any] | None = None) -> None:
        """Add the learning rate to the logs, and print a line when the warm-up is over."""
        super().on_epoch_end(epoch, logs)
        last = self.end_epoch is not None and epoch == self.end_epoch - 1
        if last and self.verbose > 0 and session.current().world.rank == 0:
            print(
                f"\nEpoch {epoch + 1}: finished gradual learning rate warmup to {self._rate():g}."
            )


def _velocities(optimizer: Any) -> list[Any]:
    """The velocities of an optimizer that contain the learning rate."""
    inner, version = unscaled(optimizer), version_of(optimizer)
    if not (is_optimizer(inner, "SGD") or is_optimizer(inner, "RMSprop")):
        return []
    return [v for v in version.buffers(inner, MOMENTUM, version.trained(inner)) if v is not None]

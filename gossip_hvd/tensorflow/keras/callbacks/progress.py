"""Follows how far a ``fit`` is, and lets another ``fit`` go on at the same batch."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import numpy as np

from gossip_hvd.tensorflow.keras.callbacks.base import Callback
from gossip_hvd.tensorflow.keras.callbacks.monitors import restore_monitors, state_of_monitors
from gossip_hvd.tensorflow.keras.nesting import variables_of
from gossip_hvd.tensorflow.keras.scored import values_of
from gossip_hvd.tensorflow.keras.versions import version_of
from gossip_hvd.tensorflow.variables import assign

Logs = dict[str, Any] | None


class FitProgress(Callback):
    """The first callback of a ``fit``; it hides the others while it skips finished batches.

    Args:
        callbacks: the list that Keras goes through, in which this callback is the first.
        epoch: the first epoch of this ``fit``.

    Attributes:
        epoch: the epoch that runs, or that comes next.
        batches: the calls of ``train_function`` in this epoch so far.
    """

    def __init__(self, callbacks: list[Any], epoch: int) -> None:
        super().__init__()
        self.epoch, self.batches = epoch, 0
        self._callbacks = callbacks
        self._hidden: list[Any] = []
        self._logs: dict[str, Any] = {}
        self._monitors: Mapping[str, Any] = {}
        self._resumed: Mapping[str, Any] | None = None
        self._scalars: list[Any] = []
        self._forward: FastForward | None = None
        self._in_epoch = False

    def snapshot(self) -> dict[str, Any]:
        """Return the epoch, the position in it, and the state of ``EarlyStopping`` and the like."""
        inside = self._resumed
        if inside is None and self._in_epoch:
            inside = position(self.model, self.batches) | {"logs": self._logs}
        monitors = self._monitors or state_of_monitors(self._callbacks)
        return {"epoch": self.epoch, "position": inside, "monitors": monitors}

    def resume(self, snapshot: Mapping[str, Any]) -> None:
        """Go on from a snapshot; call it before the first epoch, with the optimizer loaded."""
        if snapshot["epoch"] != self.epoch:
            self.epoch = snapshot["epoch"]
            version_of(self.model).begin_with_epoch(self.model, self.epoch)
        self._resumed, self._monitors = snapshot["position"], snapshot["monitors"]
        self._scalars = values_of(self._scalar_variables())

    def on_epoch_begin(self, epoch: int, logs: Logs = None) -> None:
        """Count batches from zero."""
        self.epoch, self.batches, self._logs, self._in_epoch = epoch, 0, {}, True

    def on_train_batch_begin(self, batch: int, logs: Logs = None) -> None:
        """Begin or end the skipping of batches."""
        if (resumed := self._resumed) is not None:
            # The learning rate of this epoch was set before, and a schedule has just set it again.
            assign(self._scalar_variables(), self._scalars)
            self._resumed, self._logs = None, dict(resumed.get("logs", {}))
            self._forward = FastForward(self.model, resumed)
            self._forward.skip_next(self._logs)
            self._hidden, self._callbacks[1:] = self._callbacks[1:], []
        if self._forward is not None and self.batches >= self._forward.batches:
            self._end_skipping()

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        """Count the batch."""
        self.batches += 1
        if self._forward is None:
            self._logs = {n: v for n, v in (logs or {}).items() if isinstance(v, int | float)}
            self._restore_monitors()

    def on_test_begin(self, logs: Logs = None) -> None:
        """All batches of the epoch may have been skipped."""
        self._end_skipping()

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        """Count the epoch."""
        self._end_skipping()
        self._restore_monitors()
        self.epoch, self.batches, self._in_epoch = epoch + 1, 0, False

    def _end_skipping(self) -> None:
        """Keras is going through the list, so the other callbacks get this call too."""
        if self._forward is not None:
            self._forward.finish()
            self._forward = None
            self._callbacks.extend(self._hidden)

    def _restore_monitors(self) -> None:
        """Only after a batch have all callbacks begun, and the model has its metrics."""
        if self._monitors:
            restore_monitors(self._callbacks, self._monitors)
            self._monitors = {}

    def _scalar_variables(self) -> list[Any]:
        return [v for v in variables_of(self.model.optimizer) if not len(v.shape)]


def position(model: Any, batches: int) -> dict[str, Any]:
    """What a checkpoint needs of an epoch after so many calls of ``train_function``."""
    return {"batches": batches, "metrics": [np.asarray(v.numpy()) for v in _metrics(model)]}


class FastForward:
    """Passes over the batches that were trained on before the checkpoint.

    It takes their data, and gives the callbacks the logs that the caller has of them.

    Attributes:
        batches: the calls of ``train_function`` that precede the saved position.
    """

    def __init__(self, model: Any, saved: Mapping[str, Any]) -> None:
        self._model, self.batches, self._values = model, saved["batches"], saved["metrics"]
        self._train: Any = None

    def skip_next(self, logs: Mapping[str, Any] | None) -> None:
        """Until ``finish``, let ``train_function`` only take its data and return these logs."""
        model = self._model
        # Keras 2 has it in a variable.
        at_once = int(getattr(model, "steps_per_execution", None) or model._steps_per_execution)

        def skip(data: Any) -> dict[str, Any]:
            if isinstance(data, Iterator):  # With PyTorch it is the batch itself.
                list(islice(data, at_once))
            return dict(logs or {})

        if self._train is None:
            self._train, model.train_function = model.train_function, skip

    def finish(self) -> None:
        """Train again, with the metrics of the skipped batches."""
        if self._train is not None:
            self._model.train_function = self._train
        variables = _metrics(self._model)
        if [tuple(v.shape) for v in variables] == [value.shape for value in self._values]:
            assign(variables, self._values)


def _metrics(model: Any) -> list[Any]:
    return [variable for metric in model.metrics for variable in metric.variables]

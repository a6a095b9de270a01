"""Follows how far a ``fit`` is, and lets another ``fit`` go on at the same batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from importlib import import_module
from itertools import islice
from typing import Any

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.tensorflow.keras.callbacks.base import Callback
from gossip_hvd.tensorflow.keras.callbacks.monitors import restore_monitors, state_of_monitors
from gossip_hvd.tensorflow.keras.diagnostics import diagnosing
from gossip_hvd.tensorflow.keras.nesting import variables_of
from gossip_hvd.tensorflow.keras.scored import values_of
from gossip_hvd.tensorflow.keras.versions import version_of
from gossip_hvd.tensorflow.variables import assign

Logs = dict[str, Any] | None


class FitProgress(Callback):
    """Counts the batches of a ``fit``, and skips those that a snapshot has behind it.

    Args:
        callbacks: the list that Keras goes through.
        epoch: the first epoch of this ``fit``.
        hides: whether the other callbacks are hidden while batches are skipped, as they must be if
            other ranks do not skip them too. Then this one is the first in the list.

    Attributes:
        epoch: the epoch that runs, or that comes next.
        batches: the calls of ``train_function`` in this epoch so far.
    """

    def __init__(self, callbacks: list[Any], epoch: int, *, hides: bool = True) -> None:
        super().__init__()
        self.epoch, self.batches = epoch, 0
        self._callbacks, self._hides = callbacks, hides
        self._hidden: list[Any] = []
        self._logs: dict[str, Any] = {}
        self._monitors: Mapping[str, Any] = {}
        self._resumed: Mapping[str, Any] | None = None
        self._reload: Callable[[], object] | None = None
        self._skipping: SkippedBatches | None = None
        self._in_epoch = False

    @property
    def is_skipping(self) -> bool:
        """Whether this ``fit`` has not yet come to the batch at which it goes on."""
        return self._skipping is not None

    def snapshot(self) -> dict[str, Any]:
        """Return the epoch, the position in it, and the state of ``EarlyStopping`` and the like."""
        inside = self._resumed
        if inside is None and self._in_epoch:
            metrics = values_of(_metric_variables(self.model))
            inside = {"batches": self.batches, "metrics": metrics, "logs": self._logs}
        monitors = self._monitors or state_of_monitors(self._callbacks)
        return {"epoch": self.epoch, "position": inside, "monitors": monitors}

    def resume(
        self, snapshot: Mapping[str, Any], reload: Callable[[], object] | None = None
    ) -> None:
        """Go on from a snapshot; call it before the first epoch, with the optimizer loaded.

        Args:
            snapshot: a result of ``snapshot``.
            reload: undoes what callbacks have done until the last batch was skipped. By default it
                restores the optimizer's scalars, since a schedule has set the epoch's rate again.
        """
        if snapshot["epoch"] != self.epoch:
            self.epoch = snapshot["epoch"]
            version_of(self.model).begin_with_epoch(self.model, self.epoch)
        self._resumed, self._monitors = snapshot["position"], snapshot["monitors"]
        scalars = [v for v in variables_of(self.model.optimizer) if not len(v.shape)]
        self._reload = reload or partial(assign, scalars, values_of(scalars))

    def forget(self) -> None:
        """Drop what is left of a snapshot, so that another ``fit`` does not go on from it."""
        self._resumed, self._reload, self._monitors = None, None, {}

    def on_epoch_begin(self, epoch: int, logs: Logs = None) -> None:
        """Count batches from zero."""
        self.epoch, self.batches, self._logs, self._in_epoch = epoch, 0, {}, True

    def on_train_batch_begin(self, batch: int, logs: Logs = None) -> None:
        """Begin or end the skipping of batches."""
        if self._resumed is not None and not self.is_skipping:
            self._logs = dict(self._resumed.get("logs", {}))
            self._skipping = SkippedBatches(self.model, self._resumed["metrics"], self._logs)
            if self._hides:
                self._hidden, self._callbacks[1:] = self._callbacks[1:], []
        self._end_skipping_at_position()

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        """Count the batch."""
        self.batches += 1
        if not self.is_skipping:
            self._logs = {n: v for n, v in (logs or {}).items() if isinstance(v, int | float)}
        if not self._hides:  # At the next batch, a reload would undo what others have done for it.
            self._end_skipping_at_position()
        if not self._hidden:
            self._restore_monitors()

    def on_test_begin(self, logs: Logs = None) -> None:
        """All batches of the epoch may have been skipped."""
        self._end_skipping()

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        """Count the epoch."""
        self._end_skipping()
        self._restore_monitors()
        self.epoch, self.batches, self._in_epoch = epoch + 1, 0, False

    def _end_skipping_at_position(self) -> None:
        if self._resumed is not None and self.batches >= self._resumed["batches"]:
            self._end_skipping()

    def _end_skipping(self) -> None:
        """Keras is going through the list, so the hidden callbacks get this call too."""
        if self._skipping is None:
            return
        self._skipping.finish()
        self._callbacks.extend(self._hidden)
        self._skipping, self._resumed, self._hidden = None, None, []
        if self._reload is not None:
            self._reload()

    def _restore_monitors(self) -> None:
        """Only after a batch have all callbacks begun, and the model has its metrics."""
        if self._monitors:
            restore_monitors(self._callbacks, self._monitors)
            self._monitors = {}


class SkippedBatches:
    """Replaces a model's ``train_function`` by one that only takes the data, until ``finish``.

    Args:
        model: whose ``fit`` is running.
        metrics: the values of the metrics' variables after the batches that are skipped.
        logs: of the last one; if they were not saved, the results of the metrics are used.
    """

    def __init__(self, model: Any, metrics: Sequence[Array], logs: Mapping[str, Any]) -> None:
        self._model, self._metrics, self._logs = model, metrics, logs
        self._has_begun = False
        self._train, model.train_function = model.train_function, self._skip

    def finish(self) -> None:
        """Train again, with the metrics of the skipped batches."""
        self._model.train_function = self._train
        self._assign_metrics()

    def _skip(self, data: Any) -> dict[str, Any]:
        count = version_of(self._model).steps_per_execution(self._model)
        # With PyTorch the argument is a list of the batches.
        batches = list(islice(data, count)) if isinstance(data, Iterator) else []
        if not self._has_begun:
            self._has_begun = True
            if batches and not self._assign_metrics():
                _build_metrics(self._model, batches[0])
            if self._assign_metrics() and not self._logs:
                self._logs = self._model.get_metrics_result()
        return dict(self._logs)

    def _assign_metrics(self) -> bool:
        """Give the metrics their saved values; return False if they have other variables."""
        variables = _metric_variables(self._model)
        fits = [tuple(v.shape) for v in variables] == [value.shape for value in self._metrics]
        if fits:
            assign(variables, self._metrics)
        return fits


@diagnosing("the metrics of the skipped batches")
def _build_metrics(model: Any, batch: Any) -> None:
    """Make the variables of the metrics, which Keras on TensorFlow leaves to the first step."""
    if model.run_eagerly:
        model.test_step(batch)
        return
    tf = import_module("tensorflow")
    # A trace changes no variable, and needs no other rank.
    tf.function(model.test_step, autograph=version_of(model).major == 2).get_concrete_function(
        batch
    )


def _metric_variables(model: Any) -> list[Any]:
    return [variable for metric in model.metrics for variable in metric.variables]

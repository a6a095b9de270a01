"""Lets ``fit``, which can only begin with a whole epoch, go on in the middle of one."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import numpy as np

from gossip_hvd.tensorflow.variables import assign


def position(model: Any, batches: int) -> dict[str, Any]:
    """What a checkpoint needs of an epoch after so many calls of ``train_function``."""
    return {"batches": batches, "metrics": [np.asarray(v.numpy()) for v in _metrics(model)]}


class FastForward:
    """Passes over the batches that were trained on before the checkpoint.

    The first one is trained on, which builds the metrics and gives logs for the others. Callbacks
    see all of them and may change variables, so the caller loads the checkpoint again afterwards.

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

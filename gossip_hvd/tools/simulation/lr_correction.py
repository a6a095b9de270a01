"""Measures the factor of ``lr_correction=True`` for simulated nodes, by the rules of a real job."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import repeat

import numpy as np

from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.sampling import places_of_step
from gossip_hvd.engine.lr_correction.factor import Estimate, is_measured, updated_estimate
from gossip_hvd.engine.lr_correction.history import History, measure_history
from gossip_hvd.engine.lr_correction.sample import pack_sample, relative_step_size
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.tools.simulation.optimizers import Optimizer


class SimulatedCorrection:
    """Samples the gradients of all nodes; each result is used from the next measurement on.

    Args:
        layout: of the rows that hold the nodes' gradients.
        shapes: of the model's tensors, by name.
        optimizer: makes the nodes' steps.
        shares: by which the nodes count; empty if they count equally.
        is_limited: whether ``drift_correction`` limits the factor.

    Attributes:
        factor: for the learning rate of the next step.
    """

    def __init__(
        self,
        layout: Layout,
        shapes: Mapping[str, tuple[int, ...]],
        optimizer: Optimizer,
        shares: tuple[float, ...],
        *,
        is_limited: bool = False,
    ) -> None:
        self._optimizer, self._shares, self._is_limited = optimizer, shares, is_limited
        places = places_of_step(shapes)
        fields = zip(layout.fields, layout.offsets, strict=True)
        starts = {field.name: offset // field.itemsize for field, offset in fields}
        self._columns = np.array([starts[name] + some for name, some in places.items()], np.int64)
        self._sizes = [int(np.prod(shapes[name])) for name in places]
        self._estimate = Estimate()
        self.factor = 1.0

    def sample(self, rows: Array) -> Array:
        """Return a sample of all nodes' gradients or weights, by node, tensor and value."""
        return rows[:, self._columns].astype(np.float64)

    def end_step(
        self, step: int, gradients: Array, weights: Array, arrays: Mapping[str, Array]
    ) -> None:
        """Measure a step, counted from 1, that the optimizer has just taken on these arrays.

        ``gradients`` is the sample from before any clipping, and ``weights`` from before the step.
        """
        if not (is_measured(step) and self._sizes):
            return
        stepped = self.sample(arrays[WEIGHTS])
        uncorrected = (stepped - weights) / self.factor
        steps = map(relative_step_size, uncorrected, stepped) if self._is_limited else repeat(0.0)
        self.factor = self._estimate.factor or 1.0
        used = self.sample(arrays[GRADIENTS])
        responses = [self._optimizer.response] * len(self._sizes)
        messages = [
            pack_sample(before, after, after, self._sizes, responses, history, relative_step=size)
            for before, after, history, size in zip(
                gradients, used, self._histories(arrays, used), steps, strict=False
            )
        ]
        self._estimate = updated_estimate(self._estimate, messages, step, self._shares)

    def _histories(self, arrays: Mapping[str, Array], used: Array) -> list[History | None]:
        """Return that of each node."""
        if (trial := self._optimizer.trial(arrays, self._columns)) is None:
            return [None] * len(used)
        of_all = measure_history(trial, np.concatenate(used), is_included=True)
        fields = (np.split(field, len(used)) for field in of_all)
        return [History(*of_node) for of_node in zip(*fields, strict=True)]

"""Measures the factor of ``lr_correction=True`` for simulated nodes, by the rules of a real job."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.sampling import places_of_step
from gossip_hvd.lr_correction.factor import is_measured, updated_factor
from gossip_hvd.lr_correction.response import StepResponse
from gossip_hvd.lr_correction.sample import pack_sample


class SimulatedCorrection:
    """Samples the gradients of all nodes; each result is used from the next measurement on.

    Args:
        layout: of the rows that hold the nodes' gradients.
        shapes: of the model's tensors, by name.
        response: of the optimizer.
        shares: by which the nodes count; empty if they count equally.

    Attributes:
        factor: for the learning rate of the next step.
    """

    def __init__(
        self,
        layout: Layout,
        shapes: Mapping[str, tuple[int, ...]],
        response: StepResponse,
        shares: tuple[float, ...],
    ) -> None:
        self._response, self._shares = response, shares
        places = places_of_step(shapes)
        fields = zip(layout.fields, layout.offsets, strict=True)
        starts = {field.name: offset // field.itemsize for field, offset in fields}
        self._columns = np.array([starts[name] + some for name, some in places.items()], np.int64)
        self._sizes = [int(np.prod(shapes[name])) for name in places]
        self._measured: float | None = None
        self.factor = 1.0

    def sample(self, gradients: Array) -> Array:
        """Return the sampled values of all nodes' gradients, by node, tensor and value."""
        return gradients[:, self._columns].astype(np.float64)

    def end_step(self, step: int, gradients: Array, used: Array) -> None:
        """Take the samples of a step, counted from 1, from before and after clipping."""
        if not (is_measured(step) and self._sizes):
            return
        self.factor = self._measured or 1.0
        responses = [self._response] * len(self._sizes)
        messages = [
            pack_sample(before, after, after, self._sizes, responses)
            for before, after in zip(gradients, used, strict=True)
        ]
        self._measured = updated_factor(self._measured, messages, self._shares)

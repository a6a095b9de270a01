"""Gradient clipping, and the predictions that ``timing="backward"`` sends in spite of it.

    ŷ = step(x, c·g),    c the clipping factor of the last step

The rules are those of ``torch/core/step/prediction.py``, for nodes of one rank. Backward reaches
the last tensor first. The first step is not predicted, nor the rest of a gradient that is far
larger than the last ones. A simulated model stands for a large one, so it is predicted at any size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

import numpy as np

from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes, Memory
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.flights.backward import DECAY, SPIKE, gossips_early, rounded_scale
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS

LocalStep = Callable[[Mapping[str, Array]], None]
"""An optimizer's step on the slots, by name; changes the weights in place."""


class Predictor:
    """Clips the gradients of some nodes, and predicts their steps; arrays have a row for each node.

    Args:
        layout: of the model.
        nodes: how many.
        clip: the largest norm of a node's gradient; None for no clipping.

    Attributes:
        clipped: how many steps of each node were clipped, shape (nodes,).
        predicted: how many were predicted for all tensors.
        accepted: which tensors are predicted in this step, shape (nodes, tensors).
        weights: ŷ of this step; None if it is known to be y.
    """

    def __init__(self, layout: Layout, nodes: int, clip: float | None) -> None:
        if clip is not None and not clip > 0:
            raise ConfigError(f"clip={clip}: expected a gradient norm above 0, or None.")
        self.layout, self.limit = layout, clip
        self.clipped, self.predicted = np.zeros((2, nodes), np.int64)
        self.accepted = np.zeros((nodes, len(layout.fields)), bool)
        self.weights: Array | None = None
        self._scale, self._recent = np.ones(nodes), np.zeros(nodes)
        self._trusted = np.zeros(nodes, bool)
        self._norm, self._factor = np.zeros(nodes), np.ones(nodes)

    def backward(self, gradients: Array) -> None:
        """Decide which tensors are predicted."""
        norms = self._norms(gradients)
        usual = self._scale[:, None] * norms <= SPIKE * self._recent[:, None]
        self.accepted, self.weights = usual & self._trusted[:, None], None
        self._norm, self._factor = norms[:, 0], np.ones(len(norms))

    def predict(self, arrays: Mapping[str, Array], step: LocalStep) -> None:
        """Compute ``weights`` by a step on copies; the arrays may be flat for one node."""
        copies = {name: array.copy() for name, array in arrays.items()}
        _multiply(copies[GRADIENTS].reshape(len(self._scale), -1), self._scale)
        step(copies)
        self.weights = copies[WEIGHTS].reshape(len(self._scale), -1)

    def clip(self, gradients: Array) -> None:
        """As ``torch.nn.utils.clip_grad_norm_`` does on each node."""
        if self.limit is not None:
            self._factor = np.minimum(1, self.limit / (self._norms(gradients)[:, 0] + 1e-6))
            self.clipped += self._factor < 1
            _multiply(gradients, self._factor)

    def learn(self, early: Array) -> None:
        """The step is over; ``early`` says which nodes' rounds have started during backward."""
        self.predicted += early & self.accepted.all(axis=1)
        finite = np.isfinite(self._norm)
        for node in np.flatnonzero(early & finite):
            factor = self._factor[node]
            self._recent[node] = max(DECAY * self._recent[node], factor * self._norm[node])
            self._scale[node] = rounded_scale(factor)
        self._trusted[early] = finite[early]

    def _norms(self, gradients: Array) -> Array:
        """For each tensor, the norm of it and all later ones; shape (nodes, tensors)."""
        starts = (offset // gradients.itemsize for offset in self.layout.offsets)
        squares = [
            np.square(gradients[:, start : start + field.size].astype(np.float64)).sum(axis=1)
            for start, field in zip(starts, self.layout.fields, strict=False)
        ]
        norms: Array = np.sqrt(np.cumsum(squares[::-1], axis=0)[::-1].T)
        return norms


class Backward:
    """The backward pass of a virtual rank: the ``Source`` that tells its engine of each gradient.

    Args:
        engine: of the rank.
        slots: the rank's flat arrays, by name.
        clip: the largest norm of its gradient; None for no clipping.
    """

    intact = True

    def __init__(self, engine: Engine, slots: Mapping[str, Array], clip: float | None) -> None:
        self._engine, self._slots = engine, slots
        self._predictor = Predictor(engine.layout, 1, clip)
        self._early = False

    def run(self, predict: LocalStep) -> Iterator[None]:
        """Make the gradients ready, the last tensor first; yields after each."""
        engine = self._engine
        if not engine.backward:
            return
        if not engine.method.needs.replicated:
            self._early = gossips_early(engine.method, engine.plan(engine.number))
            self._predictor.backward(self._slots[GRADIENTS][None])
            self._predictor.predict(self._slots, predict)
        for field in reversed(range(len(engine.layout.fields))):
            engine.ready([field], self)
            yield
        engine.end_of_backward()

    def clip(self) -> None:
        """Clip the gradient, once it is reduced."""
        self._predictor.clip(self._slots[GRADIENTS][None])
        self._predictor.learn(np.array([self._early]))

    def is_averaged(self, field: int) -> bool:
        """See ``Source``."""
        return True

    def accepts(self, field: int) -> bool:
        """See ``Source``."""
        return self._engine.method.needs.replicated or bool(self._predictor.accepted[0, field])

    def read(self, chunk: Chunk, out: Bytes) -> None:
        """See ``Source``."""
        predicted = self._predictor.weights
        values = self._slots[GRADIENTS] if predicted is None else predicted[0]
        out[...] = values.view(np.uint8)[chunk.start : chunk.stop]

    def gradients(self, chunks: Sequence[Chunk]) -> Memory:
        """See ``Source``."""
        return self._engine.memory


def _multiply(rows: Array, factors: Array) -> None:
    rows *= factors.astype(rows.dtype)[:, None]

"""The backward pass of a virtual rank, which tells its engine of each gradient."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from gossip_hvd.analysis.simulation.prediction import LocalStep, Predictor
from gossip_hvd.buffer.layout import Cell
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.backward import gossips_early
from gossip_hvd.engine.engine import Engine
from gossip_hvd.methods.plan import GRADIENTS


class Backward:
    """The ``Source`` of one engine.

    Args:
        engine: of the rank.
        slots: the rank's flat arrays, by name.
        clip: the largest norm of its gradient; None for no clipping.
    """

    intact = True

    def __init__(self, engine: Engine, slots: Mapping[str, Array], clip: float | None) -> None:
        self._engine, self._slots = engine, slots
        self._predictor = Predictor(engine.seat.layout, 1, clip)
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
        for field in reversed(range(len(engine.seat.layout.fields))):
            engine.ready([field], self)
            yield
        engine.end_of_backward()

    def clip(self) -> None:
        """Clip the gradient, once it is reduced."""
        self._predictor.clip(self._slots[GRADIENTS][None])
        self._predictor.learn(np.array([self._early]))

    def accepts(self, field: int) -> bool:
        """See ``Source``."""
        return self._engine.method.needs.replicated or bool(self._predictor.accepted[0, field])

    def read(self, chunk: Cell, out: Bytes) -> None:
        """See ``Source``."""
        predicted = self._predictor.weights
        values = self._slots[GRADIENTS] if predicted is None else predicted[0]
        out[...] = values.view(np.uint8)[chunk.start : chunk.stop]

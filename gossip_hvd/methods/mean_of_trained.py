"""An exact mean that leaves out the nodes whose values mean nothing yet."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from gossip_hvd.buffer.mixing import mean
from gossip_hvd.methods.contract import Arrival, Context, Method, Slots, State


@dataclass(frozen=True)
class MeanOfTrained(Method):
    """Averages the nodes that have trained, and leaves out new ones.

    Attributes:
        trained: whether this node has.
    """

    trained: bool = True

    def note(self, state: State, number: int, context: Context) -> Sequence[float]:
        """Return m, the weight of this node in the mean."""
        return (float(self.trained),)

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        """Compute Σ m x / Σ m, or the mean of all nodes if all are new."""
        if arrival.stage.rule != "mean":
            super().apply(state, arrival, slots)
            return
        now = slots[arrival.slot]
        values, masses = [now, *arrival.received], arrival.masses
        notes = [arrival.own_note, *(arrival.notes[peer] for peer in arrival.peers)]
        counted = [i for i, note in enumerate(notes) if note[0]] or range(len(notes))
        scale = len(counted) / sum(masses[i] for i in counted)
        mean([values[i] for i in counted], now, [scale * masses[i] for i in counted])

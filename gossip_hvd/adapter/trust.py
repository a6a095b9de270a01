"""Decides from the last steps whether gossip may send a prediction of the next one."""

from __future__ import annotations

from dataclasses import dataclass

from gossip_hvd.engine.flights.backward import DECAY, rounded_scale

RARE = 100
"""Regular steps after which one that is not regular is taken for an exception."""


@dataclass
class Trust:
    """What the last steps say of the next one; a part of the checkpoint.

    Attributes:
        scale: the factor by which gradients were multiplied after backward, as by clipping.
        norm: the recent largest norm of this rank's gradients, as the optimizer got them.
        regular: steps in a row that did what a prediction would have said.
        needed: how many make the next one predictable.
    """

    scale: float = 1.0
    norm: float = 0.0
    regular: float = 0
    needed: float = 1

    @classmethod
    def restored(cls, saved: object) -> Trust:
        """Return the trust whose fields are in this list of floats; for anything else a new one."""
        if isinstance(saved, list) and [*map(type, saved)] == [float] * 4:
            return cls(*saved)
        return cls()

    def count_regular_step(self, norm: float, scale: float) -> None:
        """Count a regular step, whose gradients had this norm before they were scaled."""
        self.norm = max(DECAY * self.norm, scale * norm)
        self.scale = rounded_scale(scale)
        self.regular += 1

    def broken(self) -> bool:
        """Count a step that is not regular; returns whether it had been predicted."""
        predicted = self.regular >= self.needed
        if predicted and self.regular < RARE:  # The loop may do this every few steps.
            self.needed = self.regular + 2
        self.regular = 0
        return predicted

    def overflowed(self) -> None:
        """Let the next step block, which shows the new loss scale."""
        self.regular = min(self.regular, self.needed - 1)

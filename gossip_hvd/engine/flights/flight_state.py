"""The states of a ``Flight``, and the transitions that are legal; ARCHITECTURE.md draws them."""

from __future__ import annotations

from enum import IntEnum


class FlightState(IntEnum):
    """Says how far a round is on one rank; before ``APPLYING`` it changes nothing of the model.

    Attributes:
        ADMITTING: some chunks have not been admitted. The others already travel.
        IN_TRANSIT: all chunks are admitted, and some messages are not complete.
        ARRIVED: all messages that can travel before ``APPLYING`` are complete; it needs no polls.
        APPLYING: chunks are applied to the model as they arrive.
        GATHERING: this rank's shard is applied; the ranks of the node exchange their shards.
        DONE: nothing is left to do.
    """

    ADMITTING = 0
    IN_TRANSIT = 1
    ARRIVED = 2
    APPLYING = 3
    GATHERING = 4
    DONE = 5

    def to(self, state: FlightState) -> FlightState:
        """Return ``state``, after checking that it may follow this one."""
        if (self, state) not in TRANSITIONS:
            raise AssertionError(f"a flight cannot go from {self.name} to {state.name}")
        return state


TRANSITIONS = {
    (FlightState.ADMITTING, FlightState.IN_TRANSIT),
    (FlightState.IN_TRANSIT, FlightState.ARRIVED),
    (FlightState.IN_TRANSIT, FlightState.APPLYING),
    (FlightState.ARRIVED, FlightState.APPLYING),
    (FlightState.APPLYING, FlightState.GATHERING),
    (FlightState.GATHERING, FlightState.DONE),
}

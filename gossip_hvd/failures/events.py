"""The events of a model's transfers, as a rank's record for post-mortems stores them."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import NamedTuple, Protocol


class Event(NamedTuple):
    """One thing that happened to a transfer.

    Attributes:
        time: seconds on this machine's monotonic clock.
        what: ``post``, ``request``, ``send``, ``sent``, ``received``, ``mixed``, ``done`` …; in a
            round that has started during backward, ``ready`` when a chunk may leave.
        flight: sequence number of the flight (see ``engine/flights/flight.py``).
        stage: index of the stage in its round.
        cell: index of the cell, or -1.
        peer: world rank at the other end, or -1.
        nbytes: bytes concerned.
    """

    time: float
    what: str
    flight: int
    stage: int
    cell: int = -1
    peer: int = -1
    nbytes: int = 0


@dataclass
class ByteCounts:
    """The bytes that one model has exchanged with other nodes; the counts outlive the model."""

    sent: int = 0
    received: int = 0


class TransferLog(Protocol):
    """What a post-mortem reads of a ``transport.recorder.Recorder``, which explains the members."""

    key: str
    events: deque[Event]
    byte_counts: ByteCounts

    @property
    def flights(self) -> int:
        """Number of the latest flight."""

"""Counts the bytes of one model's transfers on this rank, and keeps their last events.

An observer makes the recorder keep all events, together with a few marks: a round begins, the
program's thread enters or leaves rounds, it waits. That is the whole contract between the engine
and ``observe/``. Without an observer it costs one comparison for each event.
"""

from __future__ import annotations

import time
from collections import deque
from typing import Any, NamedTuple

from gossip_hvd.failures.events import ByteCounts, Event

DETACHED, DELIVERED = "detached", "delivered"
"""Events of a round that is applied before a late receiver has its messages: the sends go on in the
background from the first event until the second."""


class Mark(NamedTuple):
    """Something beside the transfers that only an observer needs to know.

    Attributes:
        time: seconds on this machine's monotonic clock.
        what: ``round``: a flight begins; ``enter``, ``leave``: the program's thread runs rounds
            until then; ``reduce``, ``reduced``: it waits for the node's gradients until then;
            ``wait``, ``waited``: it waits for a peer until then, or until the next event;
            ``backward``: a backward pass that should overlap with its round has ended;
            ``host``: the host library has sent bytes; ``stepped``: a step has ended.
        flight: sequence number of the flight, or -1.
        number: rounds posted so far, or -1.
        about: the plan of the round; the rank that is waited for; what the time before ``reduced``
            was spent on; why backward has not overlapped, or ""; the host library's bytes; or
            whether the step was skipped.
    """

    time: float
    what: str
    flight: int = -1
    number: int = -1
    about: Any = None


class Recorder:
    """Keeps the last events; cheap enough to be always on (one tuple an event).

    Args:
        capacity: events that are kept.
        key: of the model whose transfers these are.

    Attributes:
        events: the last ones, oldest first.
        count: of all events so far.
        byte_counts: sent to and received from other nodes, so far.
        bytes_shared: sent to ranks of the same node, so far.
        broken: True once a transfer has failed: nothing more is sent.
        early: the flight that has started during backward, until its round is due; else None.
        heard: every event and mark that an observer has not read yet; None if nobody observes (see
            ``gossip_hvd/observe``).
    """

    def __init__(self, capacity: int = 4096, key: str = "") -> None:
        self.key = key
        self.events: deque[Event] = deque(maxlen=capacity)
        self.count = 0
        self.byte_counts = ByteCounts()
        self.bytes_shared = 0
        self.broken = False
        self.early: int | None = None
        self.heard: list[Event | Mark] | None = None

    @property
    def bytes_sent(self) -> int:
        """The bytes sent to other nodes so far."""
        return self.byte_counts.sent

    @property
    def bytes_received(self) -> int:
        """The bytes received from other nodes so far."""
        return self.byte_counts.received

    @property
    def flights(self) -> int:
        """Number of the latest flight of which anything is kept; 0 once one has failed."""
        if self.broken:
            return 0  # Nobody need wait for what was begun.
        if (early := self.early) is not None:
            return early - 1  # Peers may wait for chunks that only its step will send.
        return max((event.flight for event in list(self.events)), default=0)

    def __call__(
        self, what: str, flight: int, stage: int, cell: int = -1, peer: int = -1, nbytes: int = 0
    ) -> None:
        """Note that ``what`` happened now."""
        self.count += 1
        event = Event(time.monotonic(), what, flight, stage, cell, peer, nbytes)
        self.events.append(event)
        if self.heard is not None:
            self.heard.append(event)

    def mark(
        self, what: str, flight: int = -1, number: int = -1, about: Any = None, at: float = 0.0
    ) -> None:
        """Tell an observer what has happened now, or ``at`` an earlier time, if anyone observes."""
        if self.heard is not None:
            self.heard.append(Mark(at or time.monotonic(), what, flight, number, about))

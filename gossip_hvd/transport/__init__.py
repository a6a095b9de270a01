"""How bytes travel between ranks: the ``Wire`` contract and the exchange that every wire shares.

A wire has three operations: send, receive, test. ``mpi`` uses MPI point-to-point, ``sockets`` TCP
connections, and ``simulated`` queues between virtual ranks of one process. Everything else, such as
who may send when, is in ``exchange.py`` and the same for all three.
"""

from __future__ import annotations

from typing import Any, Protocol

from gossip_hvd.buffer.memory import Bytes

PAUSE = 2e-4
"""Seconds between two tests of transfers while none of them makes progress."""

FAR = 2e-3
"""Seconds of a round trip from which handshakes cost more than it takes to avoid them."""

EAGER = 65_000
"""Bytes that Open MPI sends over TCP without a handshake."""

LONGEST_POLL_PAUSE = 8e-3
"""Seconds between two polls of a background thread during a transfer, however long the link is."""


def poll_pause(round_trip: float) -> float:
    """Return the seconds that a background thread may leave between two polls of a transfer.

    Each poll takes the GIL and the processor's cache from the program. On a long link nobody
    notices a delay of a small part of the round trip.
    """
    return min(round_trip / 8, LONGEST_POLL_PAUSE)


class Mail(Protocol):
    """Messages of any length between ranks; never blocks."""

    def send(self, peer: int, message: bytes) -> None:
        """Start to send."""

    def receive(self) -> tuple[int, bytes] | None:
        """The sender and the bytes of one message that has arrived; None if there is none."""

    def free(self) -> None:
        """Release what it holds once all messages have been sent; collective."""


class Wire(Protocol):
    """Point-to-point messages between the ranks of one job; never blocks.

    Messages of one (sender, receiver, tag) arrive in the order in which they were sent. Buffers
    belong to the wire from the call until ``test`` has reported the handle.
    """

    rank: int

    @property
    def round_trip(self) -> float:
        """Seconds to the farthest peer and back, while the links are idle."""

    @property
    def fragment(self) -> int:
        """Bytes of the messages into which all data between nodes are cut; equal on all ranks.

        Both ends then cut alike without a word, so a sender need not wait for the first request.
        0 if the receiver chooses the sizes.
        """

    def backlog(self) -> int:
        """Bytes that this rank has sent and that still wait in its sockets; 0 if unknown."""

    def send(self, peer: int, tag: int, data: Bytes) -> Any:
        """Start to send ``data`` to world rank ``peer``; returns a handle."""

    def receive(self, peer: int, tag: int, data: Bytes) -> Any:
        """Start to receive from world rank ``peer`` into ``data``; returns a handle."""

    def test(self, handles: list[Any]) -> list[int]:
        """The positions in ``handles`` of transfers that have just completed."""

"""How much of one rank's data is under way at once, in one direction, over all its exchanges.

If a link carries two rounds at the same time, both are slow, also the older one, which is needed
first. So the oldest flight may have as many bytes in flight as keep the link busy (see ``link``),
and once it has begun all its messages, the next flight has what it leaves free. Until then a newer
flight may use the link only while the older ones have nothing in flight, or have received nothing
for ``LATE`` seconds; then it has one message of each peer in flight. Within a flight each peer has
its own part of the limit, so that a late peer does not delay the others, and the transfers with all
peers end together.

If parts are *uneven*, the smallest must still be a few messages: then messages are smaller, and
queues ``SHORTER``.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from gossip_hvd.transport import EAGER
from gossip_hvd.transport.link import QUEUE, Link

LATE = 0.05
"""Seconds without a message after which a flight's peers are taken to be late."""

PIECES = 8
"""Messages that fill a link's window: while some travel, the next ones are requested."""

FEWEST, MOST = 2, 32
"""Messages in flight of each peer, and the most that this gives all peers."""

UNEVEN = 1.25
"""Parts are uneven if one is so many times as large as another."""

SHORTER = 4
"""How many times less is in flight then; the smallest part has one message."""

Turn = tuple[int, int]
"""Flight and stage. Stages of one flight may overlap; then each has the whole limit, since the
later one waits for the earlier one of other ranks."""


class Sharing(NamedTuple):
    """The smallest part that a peer of a turn has of its bytes, and whether parts are uneven."""

    smallest: float
    uneven: bool


ONE_PEER = Sharing(1.0, uneven=False)


class Traffic:
    """Bytes in flight: asked for and not yet received, or being sent.

    Args:
        limit: of the bytes in flight; if it adapts, its smallest value. One message of each peer is
            always allowed. None for no limit.
        piece: bytes that are requested as one message; if it adapts, their smallest number. None
            for whole cells.
        adapts: whether both follow what the link moves, and the parts of the peers.
        clock: seconds.

    Attributes:
        link: as it has been measured.
        clock: as given.
    """

    def __init__(
        self,
        limit: int | None = None,
        piece: int | None = None,
        *,
        adapts: bool = False,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._limit, self._piece, self._adapts = limit, piece, adapts
        self.link, self.clock, self._measures = Link(), clock, True
        self._waiting: list[Turn] = []
        self._in_flight: Counter[tuple[Turn, int]] = Counter()
        self._total = 0
        self._moved_at: dict[Turn, float] = {}
        # One thread may finish a flight while another moves the next.
        self._lock = threading.Lock()

    @property
    def credit(self) -> float:
        """Bytes that a stage may send to all its peers before they have requested them."""
        return self.link.credit if self._adapts else 0.0

    @property
    def in_flight(self) -> int:
        """Bytes, of all flights and peers."""
        return self._total

    @property
    def whole(self) -> int:
        """Bytes of the largest parcel, which is never cut; 0 where no size is known."""
        return self._piece or 0

    def follow(self, receiving: Traffic) -> None:
        """Use the other direction's measurement: a send is complete before it has travelled."""
        self.link, self._measures = receiving.link, False

    def piece(self, nbytes: int, part: float, sharing: Sharing = ONE_PEER) -> int:
        """How many of ``nbytes`` to request now from a peer that has this part of the link."""
        if self._piece is None:
            return nbytes
        largest = self._piece
        if self._adapts:
            least = min(largest, EAGER) if sharing.uneven else largest
            largest = max(least, round(self.link.window * part / PIECES))
        count = -(-nbytes // largest)
        return -(-nbytes // max(1, count))

    def begin(self, turn: Turn) -> None:
        """Note that ``turn`` has messages to move."""
        with self._lock:
            self._waiting.append(turn)

    def all_begun(self, turn: Turn) -> None:
        """Note that none of them waits any more; once for each ``begin``."""
        with self._lock:
            self._waiting.remove(turn)

    def take(
        self, turn: Turn, peer: int, part: float, nbytes: int, sharing: Sharing = ONE_PEER
    ) -> bool:
        """Whether ``nbytes`` more may be in flight now; if so, they count from now on.

        Args:
            turn: to which the message belongs.
            peer: the other end.
            part: this peer's part of the turn's bytes, 0 to 1.
            nbytes: of the message.
            sharing: of all peers of the turn.
        """
        with self._lock:
            now = self.clock()
            if not self._allows(turn, peer, part, nbytes, sharing, now):
                return False
            if self._measures and not self._in_flight:
                self.link.begin(now)
            self._in_flight[turn, peer] += nbytes
            self._total += nbytes
            self._moved_at[turn] = now
            return True

    def give_back(self, turn: Turn, peer: int, nbytes: int, since: float, queued: int = 0) -> None:
        """Note that ``nbytes`` have arrived or have been sent.

        They were in flight ``since`` that time, as the last of ``queued`` bytes.
        """
        with self._lock:
            now = self._moved_at[turn] = self.clock()
            self._in_flight[turn, peer] -= nbytes
            self._total -= nbytes
            if not self._in_flight[turn, peer]:
                del self._in_flight[turn, peer]
                self._moved_at = {other: self._moved_at[other] for other, _ in self._in_flight}
            if self._measures:
                self.link.arrived(nbytes, since, now, queued=queued, last=not self._in_flight)

    def _allows(
        self, turn: Turn, peer: int, part: float, nbytes: int, sharing: Sharing, now: float
    ) -> bool:
        if (limit := self._limit) is None:
            return True
        mine = self._in_flight[turn, peer]
        older = sum(
            moving
            for (other, _), moving in self._in_flight.items()
            if other[0] < turn[0] and self._moved_at[other] >= now - LATE
        )
        if not (mine or older):
            return True
        if self._adapts:
            limit = self._adapted(limit, self._piece or nbytes, sharing)
        oldest = turn[0] == min(self._waiting)[0]
        return oldest and mine + nbytes <= round((limit - older) * part)

    def _adapted(self, least: int, piece: int, sharing: Sharing) -> int:
        """Bytes in flight that keep the link busy, and give each peer its part."""
        if sharing.uneven:
            fair = min(1 / sharing.smallest, MOST / SHORTER) * min(piece, EAGER)
            return max(least // SHORTER, self.link.holds(QUEUE / SHORTER), round(fair))
        return max(least, self.link.window, round(min(FEWEST / sharing.smallest, MOST) * piece))

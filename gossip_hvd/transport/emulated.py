"""An emulated slow link, which needs no root: a wire that holds each message back.

It serves the ranks of one ``mpirun`` or ``torchrun``. Nodes that are jobs of their own have
``sockets/emulation.py``.

A message to another node leaves when those before it have had their time on the link, and half a
round trip has passed. Each rank has an equal part of its node's bandwidth. Only sending is limited,
and there is no TCP: no slow start, no headers, no loss.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.transport import EAGER, FAR, Wire


@dataclass(eq=False)
class _Held:
    """A send that begins at the time ``due``; from then on it has the real wire's ``handle``."""

    due: float
    begin: Callable[[], Any]
    handle: Any = None


class EmulatedLink:
    """One rank's part of its node's link, which all its wires share.

    Args:
        bits: per second, of the node.
        round_trip: seconds.
        near: the ranks of the node, which are reached at full speed.
        clock: seconds.
    """

    def __init__(
        self,
        bits: float,
        round_trip: float,
        near: Collection[int],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.round_trip, self.near = round_trip, near
        self._rate, self._clock, self._busy_until = bits / 8 / len(near), clock, 0.0
        self._held: deque[_Held] = deque()
        self._lock = threading.Lock()  # Several threads poll.

    def hold(self, nbytes: int, begin: Callable[[], Any]) -> _Held:
        """Queue a send."""
        with self._lock:
            self._busy_until = max(self._busy_until, self._clock()) + nbytes / self._rate
            self._held.append(_Held(self._busy_until + self.round_trip / 2, begin))
            return self._held[-1]

    def release(self) -> None:
        """Begin the sends that are due."""
        with self._lock:
            while self._held and self._held[0].due <= self._clock():
                held = self._held.popleft()
                held.handle = held.begin()

    def backlog(self) -> int:
        """Bytes that have not had their time on the link."""
        return max(0, round((self._busy_until - self._clock()) * self._rate))


class EmulatedWire:
    """A wire behind an emulated link; see ``transport.Wire``."""

    def __init__(self, wire: Wire, link: EmulatedLink) -> None:
        self.rank, self.round_trip = wire.rank, wire.round_trip + link.round_trip
        self.fragment = wire.fragment or (EAGER if link.round_trip >= FAR else 0)
        self._wire, self._link = wire, link
        self.receive, self.backlog = wire.receive, link.backlog

    def send(self, peer: int, tag: int, data: Bytes) -> Any:
        """See ``Wire.send``."""
        if peer in self._link.near:
            return self._wire.send(peer, tag, data)
        return self._link.hold(data.nbytes, lambda: self._wire.send(peer, tag, data))

    def test(self, handles: list[Any]) -> list[int]:
        """See ``Wire.test``."""
        self._link.release()
        real = [one.handle if isinstance(one, _Held) else one for one in handles]
        begun = [place for place, one in enumerate(real) if one is not None]
        return [begun[done] for done in self._wire.test([real[place] for place in begun])]

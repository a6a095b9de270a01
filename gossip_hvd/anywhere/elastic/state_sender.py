"""Streams the program's state to a new rank while this rank goes on training.

Only the program's thread may read its tensors, and only at a commit. So each commit queues as many
bytes as the link is expected to carry until the next one, twice over. The host's memory holds no
more than that. The large tensors of a state may thus stem from different steps. They are stale in
any case when the new node joins; see ``commits``.
"""

from __future__ import annotations

from collections import deque

import numpy as np

from gossip_hvd.anywhere.elastic.job import STATES
from gossip_hvd.anywhere.sockets.links import Links, SocketMessage
from gossip_hvd.job.recovery import StateStream
from gossip_hvd.job.transfers import report_transfer_once

MESSAGE = 1 << 20
"""Bytes of a message."""

SMALLEST_WINDOW = 1 << 25
"""Bytes that may always be queued."""

ASSUMED_BANDWIDTH = 12.5e6
"""Bytes in a second, until the link has carried something: 100 Mbit/s."""


class StateSender:
    """Sends states to one new rank, in the order in which they were added.

    Args:
        links: this rank's connections.
        rank: the new one.
        interval: the seconds between the program's last two commits.
    """

    def __init__(self, links: Links, rank: int, interval: float) -> None:
        self._links = links
        self._rank = rank
        self._first_window = int(interval * ASSUMED_BANDWIDTH)
        self._streams: deque[StateStream] = deque()
        self._queued: deque[SocketMessage] = deque()
        self._total = 0

    def add(self, stream: StateStream) -> None:
        """Send a further state after the others."""
        self._streams.append(stream)
        self._total += stream.total

    def advance(self) -> None:
        """Queue further messages; the program must be at a commit."""
        carried = 0
        while self._queued and self._queued[0].done:
            carried += len(self._queued.popleft().data)
        window = max(SMALLEST_WINDOW, self._first_window, 2 * carried)
        self._first_window = 0
        queued = sum(len(message.data) for message in self._queued)
        while self._streams and (queued < window or not self._streams[0].may_pause):
            if message := self._streams[0].read(MESSAGE):
                data = np.frombuffer(message, np.uint8)
                self._queued.append(self._links.send(STATES, self._rank, 0, data))
                queued += len(message)
            else:
                self._streams.popleft()
        if self._total:
            unsent = queued + sum(stream.total - stream.done for stream in self._streams)
            done = max(0, self._total - unsent)
            report_transfer_once("sending the training state to a new machine", done, self._total)
            if not unsent:
                self._total = 0

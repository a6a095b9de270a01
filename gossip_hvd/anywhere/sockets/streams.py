"""Carries messages to one peer over several TCP connections, any of which may break.

A message is cut into frames. The sender keeps each frame until the receiver has acknowledged it: as
a copy, or in the buffer of a *zero-copy* message, whose send is complete only then. If a connection
breaks, its unacknowledged frames are sent again on another one. Each frame names its message and
its offset, so the receiver can ignore duplicates.

A proxy may acknowledge packets that it never passes on, so TCP's own timeouts are not enough. A
connection is *stalled* if its frames wait for their acknowledgment and nothing at all arrives on it
for its timeout. Its frames are then sent on the others too, and ``connect`` makes a new one. It
stays open until then, since the peer may only be busy. An idle connection is probed.

Stream 0, the control stream, carries heartbeats and other small messages. Large messages are spread
over the bulk streams, since one connection carries at most one socket buffer (4 MiB by default) per
round trip. Either kind takes over while the other is down.

On a link that loses packets, each connection is slow unless it has BBR (see ``packet_loss``), and
some are much slower than others. Without BBR, messages are therefore cut into short frames, which
go to whichever of many connections has room.
"""

from __future__ import annotations

import socket
import struct
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from operator import attrgetter
from typing import NamedTuple, Protocol

from gossip_hvd.anywhere.sockets.channel import Channel
from gossip_hvd.anywhere.sockets.emulation import EmulatedUplink
from gossip_hvd.transport.packet_loss import LossMonitor
from gossip_hvd.transport.tcp import set_option

HEADER = struct.Struct("<qqq")
"""The start of a frame: channel, tag and size of its message."""

PLACE = struct.Struct("<qqq")
"""Follows ``HEADER``: the message's number among those of its tag, the frame's offset, and the
size of the message's frames."""

ACK = -(1 << 63)
"""The channel of an acknowledgment; its number counts the frames received on this connection."""

PROBE = ACK + 1
"""The channel of a frame without data, which only asks for an acknowledgment."""

HEARTBEATS = 0
"""The channel whose messages overtake all others."""

CONTROL = 0
"""The stream for small messages."""

SMALL = 1 << 13
"""Bytes up to which a message is small."""

FRAME = 1 << 17
"""Bytes of data in a frame, and the most unsent bytes that the kernel takes for a connection."""

SHORT_FRAME = 1 << 14
"""The same on a lossy link without BBR."""

LONG_FRAME = 1 << 22
"""The same for a round on a link without latency. Every frame and every partial write costs time in
Python, and flow control makes a round's messages that long only if the link is fast."""

MAX_MESSAGE = 1 << 40
"""Bytes of the largest message."""

BATCH = 64
"""Most reads or writes in a row, so that a long transfer does not delay heartbeats."""

_DISCARDED = memoryview(bytearray(LONG_FRAME))
"""Receives the data of frames that are not needed."""


@dataclass(slots=True, eq=False)
class SocketMessage:
    """A message that is sent or received.

    Attributes:
        data: the bytes to send, or the buffer to receive into.
        done: whether it is complete.
        wrong_size: the size of the message that has arrived, if it differs from that of ``data``.
        borrowed: bytes of a zero-copy send that the receiver has yet to acknowledge.
    """

    data: memoryview
    done: bool = False
    wrong_size: int | None = None
    borrowed: int = 0


class Header(NamedTuple):
    """The fields of ``HEADER`` and ``PLACE``."""

    channel: int
    tag: int
    size: int
    number: int
    offset: int
    frame_size: int = FRAME

    @property
    def length(self) -> int:
        """Bytes of data in this frame."""
        return min(self.frame_size, self.size - self.offset)

    def pack(self) -> bytes:
        """As it is sent."""
        return HEADER.pack(*self[:3]) + PLACE.pack(*self[3:])


class Receiver(Protocol):
    """Puts frames together."""

    def needs(self, peer: int, header: Header) -> bool:
        """Whether this frame is still missing."""

    def buffer_for(self, peer: int, header: Header) -> memoryview | None:
        """Where the data of a frame belongs; None if it is not needed."""

    def arrived(self, peer: int, header: Header, data: memoryview) -> None:
        """The buffer of a frame is full."""


class _Frame(NamedTuple):
    """A header and its data, which are a copy unless they lie in the buffer of ``lender``."""

    header: Header
    data: bytes | memoryview = b""
    lender: SocketMessage | None = None

    def release(self) -> None:
        """Note that the frame has been acknowledged; a zero-copy send ends with its last one."""
        if self.lender:
            self.lender.borrowed -= len(self.data)
            self.lender.done = not self.lender.borrowed


_PROBE_FRAME = _Frame(Header(PROBE, 0, 0, 0, 0))


@dataclass(slots=True)
class _Uncut:
    """The part of a message that is still in the sender's buffer, and its first header."""

    header: Header
    rest: memoryview
    transfer: SocketMessage


class Connection:
    """One TCP connection to a peer; never blocks.

    Args:
        channel: its socket, with or without TLS.
        peer: the rank at the other end.
        stream: its number among the connections to this rank.
        timeout: seconds without progress after which it is replaced.

    Attributes:
        stalled: whether nothing has arrived for ``timeout`` although frames are unacknowledged.
        owes_acknowledgment: whether the peer has yet to be told what has arrived.
        emulated: the slow link that its bytes take, if the user asks for one.
    """

    def __init__(self, channel: Channel, peer: int, stream: int, timeout: float) -> None:
        connected = self.socket = channel.socket
        self._channel, self.peer, self.stream = channel, peer, stream
        connected.setblocking(False)
        # The sizes of the buffers are left to the kernel: setting one turns its autotuning off.
        for name, value in (
            ("SO_KEEPALIVE", 1),
            ("TCP_NODELAY", 1),
            ("TCP_USER_TIMEOUT", int(1000 * min(timeout, 86400))),
            ("TCP_KEEPIDLE", 20),
            ("TCP_KEEPINTVL", 1),
        ):
            set_option(connected, name, value)
        self.stalled, self._timeout = False, timeout
        self.emulated: EmulatedUplink | None = None
        self._quiet = 0.0  # seconds without an arrival, or since an answer became due
        self._has_read = self.owes_acknowledgment = False
        self.unacknowledged: deque[_Frame] = deque()
        self.unsent: list[memoryview] = []
        self._acknowledged = self._received = self._unsent_limit = 0
        self._start = self._unfilled = memoryview(bytearray(HEADER.size + PLACE.size))
        self._header: Header | None = None  # of the frame whose data is being read
        self._data: memoryview | None = None

    def check_progress(self, seconds: float) -> bool:
        """Note that so many seconds have passed; returns whether the connection has just stalled.

        On a slow link a frame may take longer than the timeout. So while one is arriving, its
        sender gets the last acknowledgment again after each check.
        """
        if self._has_read:
            self._has_read, self._quiet = False, 0.0
            self.owes_acknowledgment |= self._header is not None
            return False
        self._quiet += seconds
        if self.stalled or self._quiet < self._timeout:
            return False
        if self.unacknowledged:
            self.stalled = True
        elif not self.unsent:
            self.begin(_PROBE_FRAME)
        return self.stalled

    def begin(self, frame: _Frame) -> None:
        """Start to write a frame; ``resume`` writes what the socket does not take now."""
        if not self.unacknowledged:
            self._quiet = 0.0
        # The kernel takes about one frame ahead, so that the next ones go to a free connection.
        limit = min(frame.header.frame_size, max(FRAME, len(frame.data)))
        if limit != self._unsent_limit:
            self._unsent_limit = limit
            set_option(self.socket, "TCP_NOTSENT_LOWAT", limit)
        self._write(frame.header.pack(), frame.data)
        self.unacknowledged.append(frame)

    def resume(self) -> None:
        """Write the rest of the current frame, and acknowledge what has been received."""
        if self.unsent:
            self._flush()
        if self.owes_acknowledgment and not self.unsent:
            self.owes_acknowledgment = False
            self._write(Header(ACK, 0, 0, self._received, 0).pack())

    def _write(self, header: bytes, data: bytes | memoryview = b"") -> None:
        self.unsent = [memoryview(part) for part in self._channel.encrypt(header, data)]
        if self.emulated:
            self.unsent = [memoryview(b"".join(self.unsent))]
        self._flush()

    def _flush(self) -> None:
        """Give the socket what it takes of ``unsent``."""
        unsent, taken = self.unsent, self._send(self.unsent)
        while unsent and taken >= len(unsent[0]):
            taken -= len(unsent.pop(0))
        if taken:
            unsent[0] = unsent[0][taken:]

    def _send(self, parts: list[memoryview]) -> int:
        if self.emulated:
            return self.emulated.send(self.socket, parts[0], urgent=self.stream == CONTROL)
        try:
            return self.socket.sendmsg(parts, (), socket.MSG_NOSIGNAL)
        except BlockingIOError:
            return 0
        except OSError:
            self.shut_down()  # ``read`` still gets what has arrived, and then sees the end.
            return 0

    def shut_down(self) -> None:
        """End the connection, also if a forked child has a copy of the socket."""
        if self.emulated:
            self.emulated.discard(self.socket)
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    def read(self, receiver: Receiver) -> bool:
        """Read what has arrived; returns False if the connection is broken.

        Raises:
            ValueError: if a header is invalid.
        """
        self._has_read, self.stalled = True, False
        if self._header is not None and not receiver.needs(self.peer, self._header):
            # A duplicate was faster, or the channel is closed: the buffer is no longer ours.
            self._data, self._unfilled = None, _DISCARDED[: len(self._unfilled)]
        last = self._channel.reads + BATCH
        while self._channel.reads < last or self._channel.has_buffered:
            try:
                count = self._channel.recv_into(self._unfilled, self._channel.reads < last)
            except BlockingIOError:
                break
            except OSError:
                return False
            if not count:
                return False
            self._unfilled = self._unfilled[count:]
            while not self._unfilled:
                self._next_buffer(receiver)
        return True

    def _next_buffer(self, receiver: Receiver) -> None:
        """After a complete header or complete data, choose the buffer for the next bytes."""
        if self._header is not None:
            if self._data is not None:
                receiver.arrived(self.peer, self._header, self._data)
            self._received, self.owes_acknowledgment = self._received + 1, True
            self._header, self._data, self._unfilled = None, None, self._start
            return
        start = self._start
        header = Header(*HEADER.unpack_from(start), *PLACE.unpack_from(start, HEADER.size))
        if header.channel == ACK:
            if not 0 <= header.number - self._acknowledged <= len(self.unacknowledged):
                raise ValueError(f"an acknowledgment of {header.number} frames")
            for _ in range(header.number - self._acknowledged):
                self.unacknowledged.popleft().release()
            self._acknowledged, self._unfilled = header.number, start
            return
        if header.channel == PROBE:
            self._received, self.owes_acknowledgment = self._received + 1, True
            self._unfilled = start
            return
        is_known = header.frame_size in (SHORT_FRAME, FRAME, LONG_FRAME)
        is_cut = is_known and not header.offset % header.frame_size
        inside = is_cut and 0 <= header.offset < max(1, header.size)
        if not (0 <= header.size <= MAX_MESSAGE and header.number >= 0 and inside):
            raise ValueError(header)
        self._header, self._data = header, receiver.buffer_for(self.peer, header)
        self._unfilled = _DISCARDED[: header.length] if self._data is None else self._data


class Peer:
    """The connections to one rank, and the messages that wait for them.

    Attributes:
        connections: by stream, those that are open.
        loss: whether the link to this rank loses packets.
    """

    def __init__(self) -> None:
        self.connections: dict[int, Connection] = {}
        self.loss = LossMonitor()
        # By priority: heartbeats, small messages, large messages.
        self._queues: list[deque[_Frame | _Uncut]] = [deque(), deque(), deque()]

    def send(self, header: Header, transfer: SocketMessage) -> None:
        """Queue a message; it is done once all its frames are copied, or else acknowledged."""
        if self.loss.lacks_bbr:
            header = header._replace(frame_size=SHORT_FRAME)
        self._queue_of(header).append(_Uncut(header, transfer.data, transfer))

    def write(self) -> bool:
        """Write what the sockets take; returns whether more can be written later."""
        working = []
        for connection in self.connections.values():
            if connection.unsent or connection.owes_acknowledgment:
                connection.resume()
            if not connection.stalled:
                working.append(connection)
        for queue in filter(None, self._queues):
            large = queue is self._queues[-1]
            _spread(queue, [one for one in working if (one.stream != CONTROL) == large] or working)
        return bool(working) and any([*self._queues, *map(attrgetter("unsent"), working)])

    def works(self, stream: int) -> bool:
        """Whether a stream has a connection that is not stalled."""
        return stream in self.connections and not self.connections[stream].stalled

    def check_progress(self, seconds: float) -> None:
        """See ``Connection.check_progress``; the frames of a stalled one are queued again."""
        for connection in self.connections.values():
            if connection.check_progress(seconds):
                self._queue_again(connection)

    def check_loss(self) -> None:
        """See ``LossMonitor.check``."""
        self.loss.check([one.socket for one in self.connections.values()])

    def remove(self, stream: int) -> None:
        """Forget a connection, and queue again what may not have arrived over it."""
        self._queue_again(self.connections.pop(stream))

    def _queue_again(self, connection: Connection) -> None:
        for frame in reversed(connection.unacknowledged):
            if frame.header.channel != PROBE:
                self._queue_of(frame.header).appendleft(frame)
        # Only their number matters from now on, for acknowledgments that still come.
        connection.unacknowledged = deque([_PROBE_FRAME] * len(connection.unacknowledged))

    def undelivered(self, channel: int) -> bool:
        """Whether some message of a channel is not acknowledged yet."""
        in_flight = (one.unacknowledged for one in self.connections.values())
        return any(one.header.channel == channel for one in chain(*self._queues, *in_flight))

    def release_buffers(self, channel: int) -> None:
        """Copy the queued messages of a channel, so that the caller may change its buffers."""
        for queue in self._queues:
            for one in queue:
                if isinstance(one, _Uncut) and one.header.channel == channel:
                    one.rest = memoryview(bytes(one.rest))

    def discard_data(self) -> None:
        """Drop all queued messages but those of ``HEARTBEATS``."""
        for queue in self._queues[1:]:
            queue.clear()

    def _queue_of(self, header: Header) -> deque[_Frame | _Uncut]:
        return self._queues[0 if header.channel == HEARTBEATS else 1 + (header.size > SMALL)]


def _spread(queue: deque[_Frame | _Uncut], connections: list[Connection]) -> None:
    """Give frames to these connections in turn, as long as they take them."""
    free = [one for one in connections if not one.unsent]
    ready = deque(sorted(free, key=lambda one: len(one.unacknowledged)))
    for _ in range(BATCH):
        if not (queue and ready):
            return
        connection = ready.popleft()
        connection.begin(_take_frame(queue))
        if not connection.unsent:
            ready.append(connection)


def _take_frame(queue: deque[_Frame | _Uncut]) -> _Frame:
    """Remove the first frame from a queue, and cut it from its message if need be."""
    first = queue[0]
    if isinstance(first, _Frame):
        queue.popleft()
        return first
    header = first.header
    size = header.frame_size
    data, transfer = first.rest[:size], first.transfer
    frame = _Frame(header, data, transfer) if transfer.borrowed else _Frame(header, bytes(data))
    if len(first.rest) > size:
        first.header, first.rest = header._replace(offset=header.offset + size), first.rest[size:]
    else:
        transfer.done = not transfer.borrowed
        queue.popleft()
    return frame

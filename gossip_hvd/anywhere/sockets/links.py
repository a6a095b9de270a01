"""Messages between ranks that share no MPI job, over TCP, and wires for them.

MPI ends a job when one of its processes ends. So if training is to continue after a node is lost,
each node must be an MPI job of its own, and ranks of different nodes communicate through sockets.

A broken connection loses no message (see ``streams``), and says nothing about the peer: a rank
counts as ended only when this is confirmed (see ``exit_notifier``). ``connect`` makes connections.

If the receive of a message is already posted, its frames are written directly to its buffer.
Otherwise they are stored as they arrive, so no size from the network decides an allocation.
"""

from __future__ import annotations

import selectors
import socket
import threading
import time
import weakref
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import numpy as np

from gossip_hvd import messages
from gossip_hvd.anywhere.sockets.channel import TIMEOUT, Channel
from gossip_hvd.anywhere.sockets.emulation import EmulatedUplink
from gossip_hvd.anywhere.sockets.streams import (
    CONTROL,
    FRAME,
    LONG_FRAME,
    Connection,
    Header,
    Peer,
)
from gossip_hvd.anywhere.sockets.streams import HEADER as HEADER
from gossip_hvd.anywhere.sockets.streams import SocketMessage as SocketMessage
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.errors import PeerLostError
from gossip_hvd.failures.children import off_in_children
from gossip_hvd.transport.backlog import unsent_bytes
from gossip_hvd.transport.tcp import tcp_info

CONTROL_TIMEOUT, BULK_TIMEOUT = 0.6, 3.0
"""When a connection without progress is replaced, in units of the timeout of ``Links``."""

CHECK_INTERVAL = 0.25
"""Seconds between two checks of the connections' progress."""

ZERO_COPY = 1 << 20
"""Bytes from which a copy of a message costs more than the wait for its acknowledgment."""

RECENT = 0.5
"""Seconds after a frame of a long message in which more of them are expected."""


@dataclass(slots=True)
class _Incoming:
    """A message whose receive is posted, or of which something has arrived.

    Attributes:
        transfer: its receive.
        size: as its sender says.
        frame_size: the same for its frames.
        frames: by offset, those that have arrived; None if one is in the receive's buffer.
    """

    transfer: SocketMessage | None = None
    size: int | None = None
    frame_size: int = FRAME
    frames: dict[int, memoryview | None] = field(default_factory=dict)

    @property
    def complete(self) -> bool:
        return self.size is not None and len(self.frames) * self.frame_size >= max(1, self.size)


class _Channel:
    """Matches the n-th message of each peer and tag with its n-th receive.

    Attributes:
        sent: by peer and tag, the number of messages so far.
        moved: how many frames of long messages have arrived.
        closed: whether messages are neither sent nor received any more.
    """

    def __init__(self) -> None:
        self.sent: Counter[tuple[int, int]] = Counter()
        self.moved = 0
        self._posted: Counter[tuple[int, int]] = Counter()
        self._delivered: Counter[tuple[int, int]] = Counter()
        self._messages: defaultdict[tuple[int, int, int], _Incoming] = defaultdict(_Incoming)
        self.closed = False

    def post(self, peer: int, tag: int, transfer: SocketMessage) -> None:
        self._messages[peer, tag, self._posted[peer, tag]].transfer = transfer
        self._posted[peer, tag] += 1
        self._deliver(peer, tag)

    def unread(self) -> list[tuple[int, int, int]]:
        """Peer, tag and number of the messages that a receive would get at once."""
        return [
            key
            for key, message in self._messages.items()
            if message.complete and key[2] == self._delivered[key[:2]]
        ]

    def take(self) -> tuple[int, bytes] | None:
        for key in self.unread():
            self._delivered[key[:2]] += 1
            frames = self._messages.pop(key).frames
            return key[0], b"".join(frames[offset] or b"" for offset in sorted(frames))
        return None

    def close(self) -> None:
        self.closed = True
        for table in (self.sent, self._messages, self._posted, self._delivered):
            table.clear()

    def needs(self, peer: int, header: Header) -> bool:
        if self.closed or header.number < self._delivered[peer, header.tag]:
            return False
        return header.offset not in self._messages[peer, header.tag, header.number].frames

    def buffer_for(self, peer: int, header: Header) -> memoryview | None:
        if not self.needs(peer, header):
            return None
        message = self._messages[peer, header.tag, header.number]
        sizes = header.size, header.frame_size
        if message.size is not None and (message.size, message.frame_size) != sizes:
            raise ValueError(f"{header} in a message of {message.size} bytes")
        message.size, message.frame_size = sizes
        if message.transfer is not None and len(message.transfer.data) == header.size:
            return message.transfer.data[header.offset : header.offset + header.length]
        self._deliver(peer, header.tag)  # A wrong size is reported at once.
        return memoryview(_Stored(header.length)) if self.needs(peer, header) else None

    def arrived(self, peer: int, header: Header, data: memoryview) -> None:
        frames = self._messages[peer, header.tag, header.number].frames
        frames[header.offset] = data if isinstance(data.obj, _Stored) else None
        self.moved += header.size > FRAME
        self._deliver(peer, header.tag)

    def _deliver(self, peer: int, tag: int) -> None:
        """Complete the receives of a peer and tag, in their order."""
        while message := self._messages.get(key := (peer, tag, self._delivered[peer, tag])):
            transfer = message.transfer
            if transfer is None or message.size is None:
                return
            if message.size != len(transfer.data):
                transfer.wrong_size = message.size
            elif message.complete:
                for offset, data in message.frames.items():
                    if data is not None:
                        transfer.data[offset : offset + len(data)] = data
                transfer.done = True
            else:
                return
            del self._messages[key]
            self._delivered[peer, tag] += 1


class _Stored(bytearray):
    """The data of a frame that has come before its receive."""


class _Wakeup:
    """A flag for which a selector can wait: ``reader`` is readable while the flag is set."""

    def __init__(self) -> None:
        self.reader, self._writer = socket.socketpair()
        self._is_set = False

    def set(self) -> None:
        if not self._is_set:
            self._writer.send(b"!")
        self._is_set = True

    def clear(self) -> None:
        if self._is_set:
            self.reader.recv(1)
        self._is_set = False

    def close(self) -> None:
        self.reader.close()
        self._writer.close()


_open: weakref.WeakSet[Links] = weakref.WeakSet()


@off_in_children
def close_connections() -> None:
    """Close the connections that a forked child has inherited.

    Otherwise they would stay open after the rank has ended, and other ranks would not notice.
    """
    for links in list(_open):
        links.close_sockets()


class Links:
    """The connections of one rank to all others; several threads may use them.

    Args:
        rank: this one.
        sockets: by rank, a connection to other ranks.
        timeout: seconds for which a peer may be silent.

    Attributes:
        rank: as given.
        timeout: as given.
        far: whether some links of the job are long; equal on all ranks, and None until they agree.
        zero_copy: whether messages of long frames are sent from the caller's buffer. Not for a job
            that closes channels or loses peers: only an acknowledgment frees such a buffer.
    """

    def __init__(
        self, rank: int, sockets: Mapping[int, socket.socket], timeout: float = TIMEOUT
    ) -> None:
        self.rank, self.timeout = rank, timeout
        self.far: bool | None = None
        self.zero_copy = False
        self._round_trips: dict[int, float] = {}
        self._emulated: EmulatedUplink | None = None
        self._lock = threading.RLock()
        self._selector = selectors.DefaultSelector()
        self._peers: dict[int, Peer] = {}
        self._channels: defaultdict[int, _Channel] = defaultdict(_Channel)
        self._writing: set[int] = set()
        self._confirmed: set[int] = set()  # have ended; their last messages may still arrive
        self._ended: set[int] = set()
        self._excluded: dict[int, float] = {}  # since when
        self._closed, self._has_unsent = threading.Event(), threading.Event()
        self._moved_at, self._checked_at = float("-inf"), time.monotonic()
        self._running: set[int] = set()  # the peers of which a beat has arrived
        self._wakeup: _Wakeup | None = None  # from the first ``wait_for_traffic`` on
        for peer, connection in sockets.items():
            self.add(peer, connection)
        _open.add(self)

    @property
    def peers(self) -> frozenset[int]:
        """The ranks to which this one can send, whether or not it is connected with them now."""
        with self._lock:
            return frozenset(self._peers)

    @property
    def busy(self) -> bool:
        """Whether messages wait for a socket, or a long one arrives that no round polls for."""
        with self._lock:
            return self._must_write or time.monotonic() < self._moved_at + RECENT

    @property
    def _must_write(self) -> bool:
        return not self._writing <= self._excluded.keys()

    def wait_for_traffic(self, seconds: float) -> None:
        """Sleep, at most so long, unless there is something to read or to write; then poll.

        What any thread has read since the last call counts too, since it may be a message for the
        caller. Only one thread may call this.
        """
        with self._lock:
            if self._wakeup is None:
                self._wakeup = _Wakeup()
                self._selector.register(self._wakeup.reader, selectors.EVENT_READ)
                self._wakeup.set()
            wakeup = self._wakeup
            timeout = 0 if self._must_write else seconds
        self._selector.select(timeout)
        with self._lock:
            self.poll()
            wakeup.clear()

    def _wake(self) -> None:
        """End ``wait_for_traffic``; call it with the lock."""
        if self._wakeup is not None:
            self._wakeup.set()

    def wait_until_busy(self, seconds: float) -> None:
        """Sleep until a message has to wait for its socket, but at most so long."""
        self._has_unsent.clear()
        if not self.busy:
            self._has_unsent.wait(seconds)

    @property
    def round_trip(self) -> float:
        """Seconds to the farthest peer and back, as measured while connections were made."""
        with self._lock:
            emulated = self._emulated.round_trip if self._emulated else 0.0
            return max(self._round_trips.values(), default=0.0) + emulated

    def backlog(self) -> int:
        """Bytes that wait in the sockets to the ranks that are not excluded."""
        with self._lock:
            peers = (peer for rank, peer in self._peers.items() if rank not in self._excluded)
            sockets = (one.socket.fileno() for peer in peers for one in peer.connections.values())
            return unsent_bytes(sockets) + (self._emulated.backlog() if self._emulated else 0)

    def emulate(self, link: EmulatedUplink) -> None:
        """From now on, send to other nodes over an emulated link; it is taken over."""
        with self._lock:
            self._emulated = link
            for rank in self._peers.keys() - link.near:
                for connection in self._peers[rank].connections.values():
                    connection.emulated = link

    def streams(self, peer: int) -> frozenset[int]:
        """The streams to a rank that are connected."""
        with self._lock:
            return frozenset(self._peers[peer].connections)

    def moved(self, channel: int) -> int:
        """A number that grows while long messages arrive on a channel."""
        with self._lock:
            return self._channels[channel].moved

    def add(self, peer: int, connection: Channel | socket.socket, stream: int = CONTROL) -> None:
        """Add a connection to a rank; it replaces an earlier one of the same stream."""
        channel = connection if isinstance(connection, Channel) else Channel(connection)
        timeout = self.timeout * (CONTROL_TIMEOUT if stream == CONTROL else BULK_TIMEOUT)
        with self._lock:
            if self._closed.is_set() or peer in self._confirmed:
                channel.socket.close()
                return
            connections = self._peers.setdefault(peer, Peer()).connections
            if stream in connections:
                self._remove(connections[stream])
            connections[stream] = Connection(channel, peer, stream, timeout)
            if self._emulated and peer not in self._emulated.near:
                connections[stream].emulated = self._emulated
            self._selector.register(channel.socket, selectors.EVENT_READ, connections[stream])
            if peer not in self._excluded and (trip := tcp_info(channel.socket).round_trip):
                self._round_trips[peer] = min(trip, self._round_trips.get(peer, trip))
            self._writing.add(peer)
            self._wake()
            self._connections_changed(peer)
            if channel.has_buffered:  # Frames have come together with the answer.
                self._read(connections[stream])

    def confirm_end(self, peer: int) -> None:
        """Note that the process of a rank has certainly ended."""
        with self._lock:
            self._confirmed.add(peer)
            self._wake()

    def exclude(self, peer: int) -> None:
        """Note that this rank continues without another; only heartbeats are still sent to it."""
        with self._lock:
            self._excluded[peer] = time.monotonic()
            self._round_trips.pop(peer, None)
            if peer in self._peers:
                self._peers[peer].discard_data()

    def wire(self, channel: int) -> SocketWire:
        """A wire that exchanges messages only with wires of the same channel."""
        return SocketWire(self, channel)

    def ended(self, channel: int) -> frozenset[int]:
        """The ranks that have ended, and whose messages on this channel have all been received."""
        with self._lock:
            unread = self._channels[channel].unread() if self._ended else ()
            return frozenset(self._ended.difference(key[0] for key in unread))

    def take_running(self) -> set[int]:
        """Return the peers whose notifiers have said since the last call that they are running."""
        with self._lock:
            running, self._running = self._running, set()
            return running

    def flush(self, channel: int, peers: Collection[int] | None = None) -> None:
        """Wait, at most for ``timeout``, until all or some peers have a channel's messages."""
        deadline = time.monotonic() + self.timeout
        while time.monotonic() < deadline:
            with self._lock:
                self.poll()
                awaited = {*(self._peers if peers is None else peers)}
                awaited -= self._confirmed | self._excluded.keys()
                if not any(self._peers[peer].undelivered(channel) for peer in awaited):
                    return
            time.sleep(1e-3)

    def close(self) -> None:
        """Close all connections; see ``flush``."""
        with self._lock:
            self._closed.set()
            if self._emulated:
                self._emulated.close(self.timeout)
            self.close_sockets()
            self._selector.close()

    def close_sockets(self) -> None:
        """Close the sockets in this process; a forked child and its rank share them."""
        for peer in self._peers.values():
            for connection in peer.connections.values():
                connection.socket.close()
        if self._wakeup is not None:
            self._wakeup.close()
            self._wakeup = None

    # Messages --------------------------------------------------------------------------------

    def send(
        self, channel: int, peer: int, tag: int, data: Bytes, frame_size: int = FRAME
    ) -> SocketMessage:
        """Start to send a message, in frames of at most that size."""
        is_zero_copy = self.zero_copy and frame_size == LONG_FRAME and data.nbytes >= ZERO_COPY
        transfer = SocketMessage(data.data, borrowed=data.nbytes if is_zero_copy else 0)
        with self._lock:
            if peer not in self._ended and not self._channels[channel].closed:
                sent = self._channels[channel].sent
                header = Header(channel, tag, data.nbytes, sent[peer, tag], 0, frame_size)
                sent[peer, tag] += 1
                self._peers[peer].send(header, transfer)
                if self._peers[peer].write():
                    self._writing.add(peer)
                    self._has_unsent.set()
                    self._wake()
        return transfer

    def receive(self, channel: int, peer: int, tag: int, data: Bytes) -> SocketMessage:
        """Post a receive: start to receive a message of exactly ``data.nbytes``."""
        transfer = SocketMessage(data.data)
        with self._lock:
            self._channels[channel].post(peer, tag, transfer)
        return transfer

    def next_message(self, channel: int) -> tuple[int, bytes] | None:
        """The sender and the data of the next message; for channels without posted receives."""
        with self._lock:
            self.poll()
            return self._channels[channel].take()

    def poll(self) -> None:
        """Send and receive as much as is possible without waiting."""
        with self._lock:
            for event, _ in self._selector.select(0):
                if event.data is not None:
                    self._read(event.data)
            if (now := time.monotonic()) > self._checked_at + CHECK_INTERVAL:
                # A time in which this rank has not polled says nothing about a connection.
                seconds, self._checked_at = min(now - self._checked_at, 2 * CHECK_INTERVAL), now
                self._check_progress(seconds)
            self._writing = {peer for peer in self._writing if self._peers[peer].write()}
            for peer in self._confirmed - self._ended:
                # The control stream is read to its end first: it has the peer's last votes.
                if not self._peers[peer].works(CONTROL):
                    for connection in list(self._peers[peer].connections.values()):
                        self._remove(connection)
                    self._peers[peer] = Peer()
                    self._ended.add(peer)

    def close_channel(self, channel: int) -> None:
        """Stop using the buffers of a channel, and ignore messages that still arrive for it."""
        with self._lock:
            self._channels[channel].close()
            for peer in self._peers.values():
                peer.release_buffers(channel)

    # Frames; see ``streams.Receiver`` ----------------------------------------------------------

    def needs(self, peer: int, header: Header) -> bool:
        """Whether this frame is still missing."""
        return self._channels[header.channel].needs(peer, header)

    def buffer_for(self, peer: int, header: Header) -> memoryview | None:
        """Where the data of a frame belongs; None if it is not needed."""
        return self._channels[header.channel].buffer_for(peer, header)

    def arrived(self, peer: int, header: Header, data: memoryview) -> None:
        """The buffer of a frame is full."""
        self._channels[header.channel].arrived(peer, header, data)
        # A round polls for its own messages; only on a long link do they come unrequested.
        if header.size >= FRAME and header.frame_size < LONG_FRAME:
            self._moved_at = time.monotonic()

    # Connections -----------------------------------------------------------------------------

    def _read(self, connection: Connection) -> None:
        self._writing.add(connection.peer)  # An acknowledgment, or frames to send again.
        self._wake()
        try:
            if connection.read(self):
                return
        except ValueError as error:
            messages.warn(
                "invalid frame",
                f"rank {self.rank} has closed a connection to rank {connection.peer}, which sent "
                f"an invalid frame: {error}",
            )
        self._remove(connection)
        self._connections_changed(connection.peer)

    def _check_progress(self, seconds: float) -> None:
        """Find the connections that have stalled; the last check was so many seconds ago."""
        for rank, peer in self._peers.items():
            peer.check_progress(seconds)
            self._writing.add(rank)
            self._connections_changed(rank)

    def _remove(self, connection: Connection) -> None:
        self._selector.unregister(connection.socket)
        connection.shut_down()
        connection.socket.close()
        self._peers[connection.peer].remove(connection.stream)

    def _connections_changed(self, peer: int) -> None:
        """Called, with the lock, whenever the connections to a rank may have changed."""


class SocketWire:
    """Point-to-point messages on one channel; see ``transport.Wire``."""

    def __init__(self, links: Links, channel: int) -> None:
        self.rank = links.rank
        self._links, self._channel = links, channel

    @property
    def round_trip(self) -> float:
        """Seconds to the farthest peer and back."""
        return self._links.round_trip

    @property
    def fragment(self) -> int:
        """See ``Wire.fragment``: on long links a frame, so that senders need not wait."""
        return FRAME if self._links.far else 0

    def backlog(self) -> int:
        """See ``Wire.backlog``."""
        return self._links.backlog()

    def send(self, peer: int, tag: int, data: Bytes) -> SocketMessage:
        """Start to send."""
        frame_size = LONG_FRAME if self._links.far is False and data.nbytes > FRAME else FRAME
        return self._links.send(self._channel, peer, tag, data, frame_size)

    def receive(self, peer: int, tag: int, data: Bytes) -> SocketMessage:
        """Start to receive exactly ``data.nbytes``."""
        return self._links.receive(self._channel, peer, tag, data)

    def test(self, handles: list[SocketMessage]) -> list[int]:
        """Positions of the transfers that are complete.

        Raises:
            PeerLostError: if a message has another size than expected.
        """
        self._links.poll()
        for transfer in handles:
            if transfer.wrong_size is not None:
                raise PeerLostError(
                    f"rank {self.rank} expected {len(transfer.data)} bytes from another rank and "
                    f"got {transfer.wrong_size}. Start every rank with the same program and the "
                    "same settings."
                )
        return [i for i, transfer in enumerate(handles) if transfer.done]

    def second(self) -> SocketWire:
        """Return a second wire between the same ranks, with separate messages."""
        return SocketWire(self._links, -self._channel)

    def ended(self) -> Collection[int]:
        """The ranks that have ended, and whose messages on this wire have all been received."""
        return self._links.ended(self._channel)

    def take_running(self) -> Collection[int]:
        """See ``Links.take_running``."""
        return self._links.take_running()

    def exclude(self, peer: int) -> None:
        """See ``Links.exclude``."""
        self._links.exclude(peer)

    def close(self) -> None:
        """Stop using all buffers; messages that are being sent still arrive."""
        self._links.close_channel(self._channel)


class SocketPost:
    """Messages of any length on one channel; see ``transport.mpi.Post``."""

    def __init__(self, links: Links, channel: int) -> None:
        self.rank = links.rank
        self._links, self._channel = links, channel

    def send(self, peer: int, message: bytes) -> None:
        """Start to send."""
        self._links.send(self._channel, peer, 0, np.frombuffer(message, np.uint8))

    def receive(self) -> tuple[int, bytes] | None:
        """The sender and the bytes of one message that has arrived; None if there is none."""
        return self._links.next_message(self._channel)

    def free(self) -> None:
        """Does nothing: ``Links.close`` closes the connections."""

"""Opens an authenticated TCP connection to a rank, and exchanges one request over it.

A caller first sends a fixed *preamble*, which selects one of the ranks that share the port. With a
secret, a TLS 1.3 handshake follows, in which both ends must show the same certificate (see
``secret``). Then come a request and its answer, each a header and a JSON object.

A rank may have several names, and a name several addresses, of which some may drop all packets. So
they are tried side by side, as in RFC 8305, and the one that has answered last is tried first.

The exit notifier loads this file by its path, so it imports the standard library only.
"""

import errno
import json
import os
import selectors
import socket
import ssl
import struct
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, NamedTuple

Address = tuple[str, int]
"""Host and port."""

PREAMBLE = struct.Struct("<7s?H")
"""A mark, whether TLS follows, and the slot of the rank that is called."""

HEADER = struct.Struct("<8sqq")
"""``MARK``, the number of the job, and the length of the JSON text that follows."""

MARK = b"gossip2\n"
"""Every request and every answer starts with these bytes."""

MAX_REQUEST, MAX_ANSWER = 1 << 20, 1 << 24
"""The maximum lengths of the JSON text."""

TIMEOUT = 5.0
"""Seconds that a caller waits for its connection, and for each part of the answer, by default."""

STAGGER = 0.25
"""Seconds after which the next address is tried beside those that have not answered yet."""

WELCOME = "welcome"
"""An answer accepts the caller if it has a true value for this key."""

READ = 1 << 16
"""Encrypted bytes that one system call reads at most."""

WRITE = 1 << 17
"""Bytes that are encrypted at once."""


class Endpoint(NamedTuple):
    """Where a rank accepts calls.

    Attributes:
        host: a name or an IP address of its machine.
        port: the machine's port.
        slot: its position among the ranks that share the port.
        other_hosts: further addresses of the machine, for callers in other networks.
    """

    host: str
    port: int
    slot: int = 0
    other_hosts: Sequence[str] = ()

    def __str__(self) -> str:
        hosts = (f"[{host}]" if ":" in host else host for host in (self.host, *self.other_hosts))
        return " or ".join(f"{host}:{self.port}" for host in hosts)


class Tls:
    """TLS 1.3 contexts for both roles, which show one certificate and trust no other.

    Args:
        certificate: in PEM format.
        key: the private key in PEM format, encrypted, since ``ssl`` reads keys from files only.
        password: of the key.
    """

    def __init__(self, certificate: str, key: str, password: str) -> None:
        self.arguments = certificate, key, password
        self.client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.client.check_hostname = False
        for context in (self.client, self.server):
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(cadata=certificate)
            with _readable_once(certificate) as certificate_path, _readable_once(key) as key_path:
                context.load_cert_chain(certificate_path, key_path, password)
        self.server.num_tickets = 0


@contextmanager
def _readable_once(text: str) -> Iterator[str]:
    """Yield the path of a pipe that holds a short text; unlike a file it needs no disk."""
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "w") as pipe:
            pipe.write(text)
        yield f"/proc/self/fd/{reading}"


class Channel:
    """A TCP connection, with or without TLS; it blocks only if its socket does.

    Encryption is separate from sending. So a frame takes one system call and not one for each TLS
    record, and a partly sent frame needs no retry inside OpenSSL.

    Args:
        connected: the socket; it is taken over.
        context: that of this end's role; None for no TLS.

    Attributes:
        socket: as given.
        reads: how often the socket has been read.
    """

    def __init__(self, connected: socket.socket, context: ssl.SSLContext | None = None) -> None:
        self.socket, self._unsent, self._message = connected, b"", bytearray()
        self.reads = 0
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context and context.wrap_bio(
            self._incoming, self._outgoing, context.protocol == ssl.PROTOCOL_TLS_SERVER
        )

    @property
    def has_buffered(self) -> bool:
        """Whether bytes wait here, so that a selector would not report them."""
        return bool(self._incoming.pending or (self._tls and self._tls.pending()))

    def handshake(self) -> None:
        """Authenticate both ends; call it again after BlockingIOError.

        Raises:
            OSError: if the connection has ended; ``ssl.SSLError`` if the other end is refused.
        """
        while self._tls:
            try:
                self._tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                self.flush()
                if not self._fill():
                    raise ConnectionResetError from None
            except ssl.SSLError:
                with suppress(OSError):
                    self.flush()  # The alert tells the other end why.
                raise
        self.flush()

    def stop_encrypting(self) -> None:
        """Go on without TLS; both ends must do so at the same point of their conversation."""
        self._tls = None

    def encrypt(self, *parts: bytes | memoryview) -> Sequence[bytes | memoryview]:
        """Return what must be written to the socket next, for the other end to receive these."""
        if not self._tls:
            return parts
        records = []
        for part in parts:
            rest = memoryview(part)
            while rest:  # OpenSSL's buffer never shrinks, so it is emptied often.
                rest = rest[self._tls.write(rest[:WRITE]) :]
                records.append(self._outgoing.read())
        return records

    def recv_into(self, buffer: memoryview, from_socket: bool = True) -> int:
        """Receive as a socket does, and decrypt; without ``from_socket``, only buffered bytes."""
        if not self._tls:
            if early := self._incoming.pending and self._incoming.read(len(buffer)):
                buffer[: len(early)] = early
                return len(early)
            self.reads += 1
            return self.socket.recv_into(buffer)
        while True:
            try:
                return self._tls.read(len(buffer), buffer)  # type: ignore[return-value]
            except ssl.SSLWantReadError:
                if not from_socket:
                    raise BlockingIOError from None
                if not self._fill():
                    return 0

    def queue(self, data: bytes) -> None:
        """Add data to what ``flush`` sends."""
        self._unsent += b"".join(self.encrypt(data))

    def flush(self) -> None:
        """Send what is queued; call it again after BlockingIOError."""
        self._unsent += self._outgoing.read()
        while self._unsent:
            self._unsent = self._unsent[self.socket.send(self._unsent, socket.MSG_NOSIGNAL) :]

    @property
    def has_unsent(self) -> bool:
        """Whether ``flush`` has been interrupted."""
        return bool(self._unsent)

    def receive_message(self, job: int, limit: int) -> dict[str, Any]:
        """Read a request or an answer, and nothing after it; call it again after BlockingIOError.

        Raises:
            OSError: if the connection has ended.
            ValueError: if the sender is another program, or belongs to another job.
        """
        while missing := _missing(self._message, job, limit):
            buffer = memoryview(bytearray(min(missing, 1 << 16)))
            if not (count := self.recv_into(buffer)):
                raise ConnectionResetError
            self._message += buffer[:count]
        content, self._message = json.loads(self._message[HEADER.size :]), bytearray()
        if not isinstance(content, dict):
            raise ValueError(content)
        return content

    def _fill(self) -> int:
        self.reads += 1
        return self._incoming.write(self.socket.recv(READ))


class CallError(Exception):
    """A call has had no answer; the text says why, in a few words.

    Attributes:
        reasons: the same for each host that was tried.
    """

    def __init__(self, text: str, reasons: Mapping[str, str] | None = None) -> None:
        super().__init__(text)
        self.reasons = dict(reasons or {})


class WrongSecretError(CallError):
    """The other end has shown the certificate of another secret."""


_last_answered: dict[tuple[tuple[str, ...], int], Any] = {}
"""By hosts and port, the socket address at which a rank has answered last."""


def call(
    endpoint: Endpoint,
    job: int,
    request: Mapping[str, Any],
    timeout: float = TIMEOUT,
    tls: Tls | None = None,
) -> tuple[dict[str, Any], Channel]:
    """Send a request to a rank, at whichever of its addresses it answers, and return the answer.

    Returns:
        The answer and the connection, which is open only if the answer accepts this caller.

    Raises:
        CallError: if no rank of this job answers.
    """
    hosts, kind = (endpoint.host, *endpoint.other_hosts), CallError
    unreached: dict[str, str] = {}
    unanswered: dict[str, str] = {}
    with closing(_connections(hosts, endpoint.port, timeout, unreached)) as connections:
        for host, address, connected in connections:
            try:
                found = _converse(connected, endpoint.slot, job, request, tls)
            except ssl.SSLCertVerificationError:
                unanswered[host], kind = "it has another secret", WrongSecretError
            except (OSError, ValueError, RecursionError):
                unanswered[host] = "the port is open, but this job does not answer there"
            else:
                _last_answered[hosts, endpoint.port] = address
                return found
    reasons = {host: unanswered.get(host) or unreached.get(host, "no address") for host in hosts}
    raise kind("; ".join(dict.fromkeys(reasons.values())), reasons)


def ask(
    address: Address | Endpoint,
    job: int,
    request: Mapping[str, Any],
    timeout: float = TIMEOUT,
    tls: Tls | None = None,
) -> tuple[dict[str, Any], Channel] | None:
    """Call a rank as ``call`` does; returns None if it does not answer."""
    try:
        return call(Endpoint(*address), job, request, timeout, tls)
    except CallError:
        return None


def _converse(
    connected: socket.socket, slot: int, job: int, request: Mapping[str, Any], tls: Tls | None
) -> tuple[dict[str, Any], Channel]:
    answer: dict[str, Any] = {}
    try:
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connected.sendall(preamble(slot, tls), socket.MSG_NOSIGNAL)
        channel = Channel(connected, tls.client if tls else None)
        channel.handshake()
        channel.queue(encode(job, request))
        channel.flush()
        answer = channel.receive_message(job, MAX_ANSWER)
        return answer, channel
    finally:
        if not answer.get(WELCOME):
            connected.close()


def _connections(
    hosts: tuple[str, ...], port: int, timeout: float, reasons: dict[str, str]
) -> Generator[tuple[str, Any, socket.socket], None, None]:
    """Yield host, socket address and socket of each address that accepts, the fastest first.

    Attempts that are under way end when the generator is closed. ``reasons`` is given why the
    others have failed, by host.
    """
    untried, deadline = _resolve(hosts, port, reasons), 0.0
    # Unlike epoll, poll needs no descriptor, which a process with too many files would not get.
    selector = getattr(selectors, "PollSelector", selectors.SelectSelector)()
    try:
        while untried or selector.get_map():
            if untried:
                host, family, address = untried.pop(0)
                try:
                    attempt = _begin_connecting(family, address)
                except OSError as error:
                    reasons[host] = error.strerror or f"{error}"
                    continue
                selector.register(attempt, selectors.EVENT_WRITE, (host, address, attempt))
                reasons[host], deadline = "timed out", time.monotonic() + timeout
            ready = selector.select(STAGGER if untried else max(0, deadline - time.monotonic()))
            if not (ready or untried):
                return
            for key, _ in ready:
                host, address, attempt = selector.unregister(key.fileobj).data
                if code := _connection_error(attempt):
                    reasons[host] = os.strerror(code)
                    attempt.close()
                else:
                    attempt.settimeout(timeout)
                    yield host, address, attempt
    finally:
        for key in selector.get_map().values():
            key.data[2].close()
        selector.close()


def _resolve(
    hosts: tuple[str, ...], port: int, reasons: dict[str, str]
) -> list[tuple[str, int, Any]]:
    """Return host, family and socket address of all addresses, in the order to try them."""
    found: list[tuple[str, int, Any]] = []
    for host in hosts:
        try:
            rows = socket.getaddrinfo(host, port, 0, socket.SOCK_STREAM)
            found += [(host, family, address) for family, *_, address in rows]
        except (OSError, UnicodeError) as error:
            reasons[host] = getattr(error, "strerror", None) or f"{error}"
    return sorted(found, key=lambda one: one[2] != _last_answered.get((hosts, port)))


def _begin_connecting(family: int, address: Any) -> socket.socket:
    attempt = socket.socket(family, socket.SOCK_STREAM)
    try:
        attempt.setblocking(False)
        with suppress(BlockingIOError):
            attempt.connect(address)
    except BaseException:
        attempt.close()
        raise
    return attempt


def _connection_error(attempt: socket.socket) -> int:
    """Return the error number of an attempt that is over; 0 if it has succeeded."""
    try:
        if code := attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            return code
        # A call to a local port at which nobody listens may be connected with itself.
        return errno.ECONNREFUSED if attempt.getsockname() == attempt.getpeername() else 0
    except OSError:
        return errno.ECONNRESET


def preamble(slot: int, tls: Tls | None) -> bytes:
    """Return the first bytes of a call to the rank in this slot."""
    return PREAMBLE.pack(b"gossip3", tls is not None, slot)


def encode(job: int, content: Mapping[str, Any]) -> bytes:
    """Return a request or an answer as it is sent."""
    text = json.dumps(content).encode()
    return HEADER.pack(MARK, job, len(text)) + text


def endpoints_of(addresses: Sequence[Address]) -> list[Endpoint]:
    """Return the endpoint of each rank; ranks with equal addresses share their port."""
    return [Endpoint(*one, addresses[:i].count(one)) for i, one in enumerate(addresses)]


def _missing(received: bytearray, job: int, limit: int) -> int:
    """Count the bytes that are missing of the header, or else of the text."""
    if len(received) < HEADER.size:
        return HEADER.size - len(received)
    mark, senders_job, length = HEADER.unpack_from(received)
    if (mark, senders_job) != (MARK, job) or not 0 <= length <= limit:
        raise ValueError(mark)
    return int(HEADER.size + length - len(received))

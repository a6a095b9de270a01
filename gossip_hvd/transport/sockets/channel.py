"""Opens an authenticated TCP connection to a rank, and exchanges one request over it.

A caller first sends a fixed *preamble*, which selects one of the ranks that share the port. With a
secret, a TLS 1.3 handshake follows, in which both ends must show the same certificate (see
``secret``). Then come a request and its answer, each a header and a JSON object.

The exit notifier loads this file by its path, so it imports the standard library only.
"""

import json
import socket
import ssl
import struct
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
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

WELCOME = "welcome"
"""An answer accepts the caller if it has a true value for this key."""

NO_SIGPIPE = getattr(socket, "MSG_NOSIGNAL", 0)

READ = 1 << 16
"""Encrypted bytes that one system call reads at most."""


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

    def alternatives(self) -> "list[Endpoint]":
        """Return one endpoint for each address of the machine."""
        return [Endpoint(host, self.port, self.slot) for host in (self.host, *self.other_hosts)]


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
        with tempfile.NamedTemporaryFile("w") as file:
            file.write(certificate + key)
            file.flush()
            for context in (self.client, self.server):
                context.minimum_version = ssl.TLSVersion.TLSv1_3
                context.verify_mode = ssl.CERT_REQUIRED
                context.load_verify_locations(cadata=certificate)
                context.load_cert_chain(file.name, password=password)
        self.server.num_tickets = 0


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

    def encrypt(self, data: bytes) -> bytes:
        """Return what must be written to the socket next, for the other end to receive ``data``."""
        if not self._tls:
            return data
        rest = memoryview(data)
        while rest:
            rest = rest[self._tls.write(rest) :]
        return self._outgoing.read()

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
        self._unsent += self.encrypt(data)

    def flush(self) -> None:
        """Send what is queued; call it again after BlockingIOError."""
        self._unsent += self._outgoing.read()
        while self._unsent:
            self._unsent = self._unsent[self.socket.send(self._unsent, NO_SIGPIPE) :]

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
    """A call has had no answer; the text says why, in a few words."""


class WrongSecretError(CallError):
    """The other end has shown the certificate of another secret."""


def call(
    endpoint: Endpoint,
    job: int,
    request: Mapping[str, Any],
    timeout: float = TIMEOUT,
    tls: Tls | None = None,
) -> tuple[dict[str, Any], Channel]:
    """Send a request to a rank, at the first address of its endpoint, and wait for the answer.

    Returns:
        The answer and the connection, which is open only if the answer accepts this caller.

    Raises:
        CallError: if no rank of this job answers.
    """
    try:
        connected = socket.create_connection((endpoint.host, endpoint.port), timeout=timeout)
    except (OSError, UnicodeError) as error:
        raise CallError(getattr(error, "strerror", None) or f"{error}") from None
    answer: dict[str, Any] = {}
    try:
        # A call to a local port at which nobody listens may be connected with itself.
        if connected.getsockname() == connected.getpeername():
            raise CallError("Connection refused")
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connected.sendall(preamble(endpoint.slot, tls), NO_SIGPIPE)
        channel = Channel(connected, tls.client if tls else None)
        channel.handshake()
        channel.queue(encode(job, request))
        channel.flush()
        answer = channel.receive_message(job, MAX_ANSWER)
        return answer, channel
    except ssl.SSLCertVerificationError:
        raise WrongSecretError("it has another secret") from None
    except (OSError, ValueError, RecursionError):
        raise CallError("the port is open, but this job does not answer there") from None
    finally:
        if not answer.get(WELCOME):
            connected.close()


def ask(
    address: Address | Endpoint,
    job: int,
    request: Mapping[str, Any],
    timeout: float = TIMEOUT,
    tls: Tls | None = None,
) -> tuple[dict[str, Any], Channel] | None:
    """Call a rank at each of its addresses in turn; returns None if it answers at none."""
    for endpoint in Endpoint(*address).alternatives():
        with suppress(CallError):
            return call(endpoint, job, request, timeout, tls)
    return None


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

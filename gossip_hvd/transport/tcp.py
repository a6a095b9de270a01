"""Sets the options of a TCP socket, and reads what the kernel has measured on it.

A kernel may refuse an option: it may lack BBR, or be the kernel of a sandbox. So a refusal raises
no error here, and callers must work without any of this.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

LINUX_OPTIONS = {
    "TCP_NODELAY": 1,
    "TCP_KEEPIDLE": 4,
    "TCP_KEEPINTVL": 5,
    "TCP_INFO": 11,
    "TCP_CONGESTION": 13,
    "TCP_USER_TIMEOUT": 18,
    "TCP_NOTSENT_LOWAT": 25,
}
"""Linux's numbers. A Python that was built with old headers, as conda-forge's are, lacks names."""

TCP_INFO = struct.Struct("68xI28xI16xQ20xI4xI56xI")
"""``tcpi_rtt``, ``tcpi_total_retrans``, ``tcpi_bytes_acked``, ``tcpi_min_rtt``,
``tcpi_data_segs_out`` and ``tcpi_dsack_dups`` in Linux's ``struct tcp_info``."""


class TcpInfo(NamedTuple):
    """What the kernel has measured on a connection so far.

    Attributes:
        round_trip: the shortest one, in seconds; None if it is unknown.
        recent_round_trip: their moving average, which includes the time in queues.
        sent: packets with data.
        lost: packets that were sent again, without those that the receiver turned out to have.
        delivered: bytes that the other end has acknowledged.
    """

    round_trip: float | None = None
    recent_round_trip: float = 0.0
    sent: int = 0
    lost: int = 0
    delivered: int = 0


def set_option(connection: socket.socket, name: str, value: int | bytes) -> bool:
    """Set ``SO_KEEPALIVE`` or an option of ``LINUX_OPTIONS``; returns whether the kernel did."""
    with suppress(OSError):
        if name == "SO_KEEPALIVE":
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, value)
        else:
            connection.setsockopt(socket.IPPROTO_TCP, LINUX_OPTIONS[name], value)
        return True
    return False


def tcp_info(connection: socket.socket) -> TcpInfo:
    """Return the kernel's measurements; they are empty if it does not give them."""
    data = _get_option(connection, "TCP_INFO", TCP_INFO.size).ljust(TCP_INFO.size, bytes(1))
    recent, resent, delivered, microseconds, sent, needless = TCP_INFO.unpack(data)
    round_trip = microseconds / 1e6 if 0 < microseconds < 0xFFFFFFFF else None
    return TcpInfo(round_trip, recent / 1e6, sent, max(0, resent - needless), delivered)


def congestion_control(connection: socket.socket) -> str:
    """Return the name of a connection's algorithm, such as ``cubic``; empty if it is unknown."""
    return _get_option(connection, "TCP_CONGESTION", 16).partition(bytes(1))[0].decode()


@contextmanager
def borrowed(descriptor: int) -> Iterator[socket.socket]:
    """Use another library's socket, which stays open and keeps its blocking mode.

    Raises:
        OSError: if the descriptor is not an open socket.
    """
    # With this flag Python does not apply the program's default timeout to the descriptor.
    flags = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
    connection = socket.socket(type=flags, fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()


def _get_option(connection: socket.socket, name: str, size: int) -> bytes:
    with suppress(OSError):
        return connection.getsockopt(socket.IPPROTO_TCP, LINUX_OPTIONS[name], size)
    return b""

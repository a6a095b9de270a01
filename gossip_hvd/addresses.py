"""Parses network addresses: ``host:port``, or ``[address]:port`` for IPv6. No name is looked up.

Every function raises ``ValueError`` for any other text. If that is a ``ConfigError``, its message
names the wrong address and continues the word "In".
"""

from __future__ import annotations

import re
from contextlib import suppress
from urllib.parse import urlsplit

from gossip_hvd.errors import ConfigError

HOST = re.compile(r"[\w.-]+|\[[\w.:%-]+\]")


def read_addresses(text: str) -> tuple[tuple[str, int], ...]:
    """Return the host and port of each address; commas, semicolons or spaces separate them."""
    return tuple(map(read_address, re.findall(r"[^,;\s]+", text) or [text]))


def read_address(text: str) -> tuple[str, int]:
    """Return the host, without brackets, and the port of one address."""
    with suppress(ValueError):
        parts = urlsplit(f"//{text}")
        host = text.rpartition(":")[0]  # ``parts.hostname`` would be in lower case.
        if parts.netloc == text and parts.port and HOST.fullmatch(host):
            return host.strip("[]"), parts.port
    raise ConfigError(
        f"{text!r:.100}, there must be only a host, a colon and a port from 1 to 65535; an IPv6 "
        "address needs brackets."
    )


def read_listen_address(text: str) -> tuple[str, int]:
    """Return the address of an interface, and a port. A port alone has an empty address."""
    if text.isdecimal() and 0 < int(text) < 1 << 16:
        return "", int(text)
    return read_address(text)

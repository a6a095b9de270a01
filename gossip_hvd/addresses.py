"""Parses network addresses as people type or paste them: ``a:29500``, ``tcp://root@a:29500/``.

A text that cannot be a host and a port is refused at once. Otherwise a machine would look it up as
a host name, and wait until the meeting times out. Every function raises ``ValueError``; if that is
a ``ConfigError``, its message names the wrong part and continues the word "In".
"""

from __future__ import annotations

import re
import socket
import unicodedata
from ipaddress import IPv6Address

from gossip_hvd.errors import ConfigError

ADDRESS = re.compile(
    r"(?:(?:tcp|https?|ssh)://)?(?:[^@/]+@)?(?P<host>[^@/]*?)(?::(?P<port>\d{1,9}))?(?:/(?:tcp)?)?",
    re.IGNORECASE,
)
"""A host and a port, with what a URL, an ssh command or Docker's list of ports puts around them."""

HOST_NAME = re.compile(r"([\w-]{1,63}\.)*[\w-]{1,63}\.?")

ALL_INTERFACES = ("", "*")


def read_addresses(text: str) -> tuple[tuple[str, int], ...]:
    """Return the host and port of each address; commas, semicolons or spaces separate them."""
    return tuple((_checked_host(host), port) for host, port in map(_split, _entries(text)))


def read_address(text: str) -> tuple[str, int]:
    """Return the host and port of exactly one address."""
    (address,) = read_addresses(text)
    return address


def read_listen_address(text: str) -> tuple[str, int]:
    """Return the address of an interface, which is empty for all interfaces, and a port."""
    (entry,) = _entries(text)
    host, port = _split(entry if ":" in entry else f":{entry}")
    return "" if host in ALL_INTERFACES else _checked_host(host), port


def _entries(text: str) -> list[str]:
    text = unicodedata.normalize("NFKC", text)  # Such as the full-width colon of some keyboards.
    text = re.sub(r"\s*:\s+|\s+:(?!:)", ":", text)
    entries = [entry.strip("\"'") for entry in re.findall(r"[^,;\s]+", text)]
    if not entries:
        raise ValueError(text)
    return entries


def _split(entry: str) -> tuple[str, int]:
    if (found := ADDRESS.fullmatch(entry)) is None:
        raise ValueError(entry)
    if found["port"] is None:
        raise ConfigError(f"{entry!r:.100}, the colon and the TCP port are missing.")
    if not 0 < int(found["port"]) < 1 << 16:
        raise ConfigError(f"{entry!r:.100}, the port is not between 1 and 65535.")
    return found["host"].strip("[]"), int(found["port"])


def _checked_host(host: str) -> str:
    """Return a host if it is an IP address or can be a name; no name is looked up."""
    try:
        if ":" in host:
            IPv6Address(host)
        elif re.fullmatch(r"0|\d+(\.\d*)+", host):
            socket.inet_aton(host)
        elif host.isdecimal() or not HOST_NAME.fullmatch(host):
            raise ValueError(host)
    except (OSError, ValueError):
        if re.fullmatch(r"([^:]*:)?\d+", host):
            raise ConfigError(
                "this value there are two ports, as in a port mapping. Give the public port in "
                "GOSSIP_HVD_MEET, and only the machine's own port in GOSSIP_HVD_LISTEN."
            ) from None
        raise ConfigError(
            f"this value, {host!r:.100} is neither a host name nor an IP address."
        ) from None
    return host

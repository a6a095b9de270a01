"""The network interfaces of this host, and those of them that Open MPI's TCP transport uses."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network

import psutil

EXCLUDED = "127.0.0.1/8,sppp"
"""The default of ``btl_tcp_if_exclude``."""


def addresses() -> dict[str, IPv4Address]:
    """The first IPv4 address of each interface that has one, without aliases such as eth0:1."""
    found: dict[str, IPv4Address] = {}
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if entry.family == socket.AF_INET and ":" not in name:
                found.setdefault(name, IPv4Address(entry.address))
    return found


def address_towards(host: str) -> str:
    """Return this machine's address on its route to a host; empty if there is no route."""
    with suppress(OSError, UnicodeError):
        for family, kind, _, _, target in socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(target)  # It only chooses a route; nothing is sent.
                return str(probe.getsockname()[0])
    return ""


def used(there: Mapping[str, IPv4Address], include: str, exclude: str) -> list[str]:
    """What Open MPI chooses with ``btl_tcp_if_include`` and ``btl_tcp_if_exclude``.

    Both list names or networks. An excluded name stands for all names that begin with it.
    """
    if included := _named(there, include):
        return list(dict.fromkeys(included))
    excluded = tuple(_named(there, exclude))
    return [name for name in there if not name.startswith(excluded)]


def _named(there: Mapping[str, IPv4Address], text: str) -> list[str]:
    names = []
    for entry in filter(None, text.split(",")):
        if entry[0].isalpha():
            names.append(entry)
            continue
        with suppress(ValueError):  # Open MPI reports it.
            network = IPv4Network(entry, strict=False)
            names += [name for name, address in there.items() if address in network]
    return names

"""Reads and writes a declaration of sites, such as ``a1,a2;b1``, and finds the ranks that it means.

A site is a group of machines with a fast network, behind one slow uplink. It is one node of the
job: its ranks average their gradients exactly, and the method runs between sites.
"""

from __future__ import annotations

import ipaddress
import itertools
import re
from collections.abc import Iterable, Mapping, Sequence
from numbers import Integral
from typing import NamedTuple

from gossip_hvd.errors import ConfigError, nearest

AUTO, NONE = "auto", "none"

Declared = tuple[tuple[str, ...], ...]
"""For each site its host names, addresses, ranks or ranges of ranks."""

Sites = str | Iterable[str | Iterable[str | int]] | Mapping[str, Iterable[str | int]]
"""What ``init`` accepts."""

EXPECTED = "hosts or ranks between commas and sites between semicolons, as in 'a1,a2;b1'"

MOST = 100_000
"""Names that one pattern such as ``a[1-4]`` may stand for."""

RANKS = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9}))?")
HOST = re.compile(r"(?:\S+@)?(?:(\w[\w.-]*)|\[([0-9a-f:.]+)\])(?:[:*]\d+)?")
"""As launchers take it: user, name or IPv6 address, slots."""
WORD = re.compile(r"(?:\[[^][]*\]|[^,\s])+")
PATTERN = re.compile(r"(.*?)\[(\d{1,9}(?:-\d{1,9})?(?:,\s*\d{1,9}(?:-\d{1,9})?)*)\](.*)")
"""Slurm's list of hosts, such as ``gpu[01-04,07]``."""


class Host(NamedTuple):
    """One machine of the job.

    Attributes:
        name: what it calls itself.
        ranks: those that run on it.
        addresses: those of the declared IP addresses that it has.
    """

    name: str
    ranks: tuple[int, ...]
    addresses: tuple[str, ...] = ()


def read(given: object) -> Declared | str:
    """A declaration in one form, however it was typed; or ``AUTO`` or ``NONE``.

    Raises:
        ConfigError: names what is neither a host nor a rank.
    """
    if isinstance(given, bool):
        return AUTO if given else NONE
    if isinstance(given, str):
        word = given.strip().lower()
        if word in (AUTO, NONE, "off"):
            return AUTO if word == AUTO else NONE
        given = given.split(";")
    if isinstance(given, Mapping):
        given = given.values()
    if not isinstance(given, Iterable):
        raise ConfigError(f"sites={given!r:.100}: expected lists of hosts, or {EXPECTED}.")
    sites = tuple(site for site in map(_entries, given) if site)
    if not sites:
        raise ConfigError(f"sites: no host is named. Expected 'auto', 'none', or {EXPECTED}.")
    return sites


def _entries(site: object) -> tuple[str, ...]:
    parts = site if isinstance(site, Iterable) and not isinstance(site, str) else [site]
    found: set[str] = set()
    for part in parts:
        if not isinstance(part, str | Integral):
            raise ConfigError(f"sites: {part!r:.100} is neither a host name nor a rank.")
        if len(text := f"{part}".lower()) > 10 * MOST:
            raise ConfigError(f"sites: a site has more than {10 * MOST} characters.")
        found.update(_plain(name) for word in WORD.findall(text) for name in _expanded(word))
    return tuple(sorted(found))


def _expanded(word: str) -> list[str]:
    """The names that a word stands for."""
    if len(word) > 4096 or not (match := PATTERN.fullmatch(word)):
        return [word]
    ends, names = _expanded(match[3]), list[str]()
    for span in match[2].split(","):
        first, _, last = span.strip().partition("-")
        numbers = range(int(first), int(last or first) + 1)
        if not 0 < len(numbers) * len(ends) <= MOST - len(names):
            raise ConfigError(f"sites: {word!r:.100} must stand for 1 to {MOST} hosts.")
        names += [f"{match[1]}{n:0{len(first)}}{end}" for n in numbers for end in ends]
    return names


def _plain(word: str) -> str:
    """A host without user and slots."""
    match = HOST.fullmatch(word)
    name = (match[1] or match[2]).rstrip(".") if match else word.rpartition("@")[2]
    if is_address(name):
        return f"{ipaddress.ip_address(name)}"
    if not match:
        raise ConfigError(f"sites: {word!r:.100} is neither a host nor a rank.")
    return name


def is_address(entry: str) -> bool:
    """Whether an entry is an IP address."""
    try:
        ipaddress.ip_address(entry)
    except ValueError:
        return False
    return True


def ranks_of(declared: Declared, hosts: Sequence[Host]) -> tuple[list[list[int]], list[str]]:
    """The ranks of each site, and the declared hosts that are not in this job.

    Raises:
        ConfigError: if a rank is in no site or in two, or an entry may mean several hosts.
    """
    names, size = _Names(hosts), sum(len(host.ranks) for host in hosts)
    site_of: dict[int, int] = {}
    unknown = []
    for site, entries in enumerate(declared):
        for entry in entries:
            ranks = _span(entry, size) or names.ranks(entry)
            if not ranks:
                unknown.append(entry)
            for rank in ranks:
                if site_of.setdefault(rank, site) != site:
                    what = f"rank {rank}" if RANKS.fullmatch(entry) else f"host {entry!r}"
                    raise ConfigError(
                        f"sites: {what} is in two sites, numbers {site_of[rank] + 1} and "
                        f"{site + 1} of the declaration. Name it once."
                    )
    if len(site_of) < size:
        raise _incomplete(declared, hosts, site_of, unknown)
    sites: dict[int, list[int]] = {}
    for rank in range(size):
        sites.setdefault(site_of[rank], []).append(rank)
    return list(sites.values()), unknown


def _span(entry: str, size: int) -> Sequence[int]:
    """The ranks of an entry such as ``3`` or ``0-7``; none for a host."""
    if not (match := RANKS.fullmatch(entry)):
        return ()
    first, last = int(match[1]), int(match[2] or match[1])
    if not first <= last < size:
        raise ConfigError(f"sites: rank {entry}: the job has ranks 0 to {size - 1}.")
    return range(first, last + 1)


class _Names:
    """Finds a host by its name or address; a short name and a full one fit each other."""

    def __init__(self, hosts: Iterable[Host]) -> None:
        self._exact: dict[str, list[Host]] = {}
        self._short: dict[str, list[Host]] = {}
        for host in hosts:
            name = host.name.lower().rstrip(".")
            for key in {name, *host.addresses}:
                self._exact.setdefault(key, []).append(host)
            self._short.setdefault(name.partition(".")[0], []).append(host)

    def ranks(self, entry: str) -> Sequence[int]:
        """The ranks of the host that an entry means; none if the job has no such host."""
        fitting = self._exact.get(entry) or [
            host
            for host in self._short.get(entry.partition(".")[0], ())
            if f"{host.name.lower()}.".startswith(f"{entry}.")
            or entry.startswith(f"{host.name.lower()}.")
        ]
        if len(fitting) > 1:
            which = listed([f"{host.name} (rank {host.ranks[0]})" for host in fitting])
            raise ConfigError(
                f"sites: {entry!r} fits several hosts: {which}. Use full names, IP addresses, or "
                "ranks as in '0-7;8-15'."
            )
        return fitting[0].ranks if fitting else ()


def _incomplete(
    declared: Declared, hosts: Sequence[Host], placed: Mapping[int, int], unknown: Sequence[str]
) -> ConfigError:
    """The error for ranks that are in no site."""
    left = [(host.name, [rank for rank in host.ranks if rank not in placed]) for host in hosts]
    missing = [f"{name} (rank {_spans(ranks)})" for name, ranks in left if ranks]
    text = f"sites: no site has {listed(missing)}."
    if unknown:
        guess = nearest(unknown[0], [name for name, ranks in left if ranks])
        text += f" No host of this job calls itself {listed([*map(repr, unknown)])}{guess}"
    text += " Name every host once, as `hostname` prints it there or by its IP address."
    if len(declared) == 1:
        text += " In a shell, put the value in quotes, since a semicolon ends the command."
    return ConfigError(text)


def written(sites: Iterable[Sequence[int]], hosts: Sequence[Host]) -> str:
    """The declaration of these sites: by host names if they say the same, otherwise by ranks."""
    wanted = sorted(sorted(ranks) for ranks in sites)
    name_of = {rank: host.name for host in hosts for rank in host.ranks}
    by_name = ";".join(",".join(dict.fromkeys(map(name_of.__getitem__, site))) for site in wanted)
    try:
        declared = read(by_name)
        if not isinstance(declared, str) and ranks_of(declared, hosts)[0] == wanted:
            return by_name
    except ConfigError:
        pass
    return by_ranks(wanted)


def by_ranks(sites: Iterable[Sequence[int]]) -> str:
    """The declaration of these sites by ranks, such as ``0-3,8;4-7``."""
    return ";".join(map(_spans, sites))


def _spans(ranks: Sequence[int]) -> str:
    runs = itertools.groupby(enumerate(ranks), lambda pair: pair[1] - pair[0])
    spans = ([rank for _, rank in run] for _, run in runs)
    return ",".join(f"{span[0]}-{span[-1]}" if span[1:] else f"{span[0]}" for span in spans)


def listed(items: Sequence[str], most: int = 8) -> str:
    """The first items, and how many follow."""
    return ", ".join(items[:most]) + (f" and {len(items) - most} more" if items[most:] else "")

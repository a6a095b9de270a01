"""Finds sites where the round trips between hosts fall into clearly separate groups.

All hosts measure their round trips to a few *landmarks*; the hosts near a landmark are its site.
Hosts that are near none provide the next landmarks. So n hosts measure 16 n pairs, not n².

Near hosts are one site only if their links are fast too (``with_fast_links``).

Sites change the result of training, so whatever is not clear counts as a flat network.

Only the kernel's round trip counts: a message's time also includes the wait for a busy process.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

FAR = 1.5e-3
"""Seconds from which a round trip leaves a site."""

GAP = 4.0
"""How many times longer the shortest round trip between sites is than the longest inside one."""

FAST = 3e9
"""Bits per second from which links carry a site's float32 all-reduce, which runs in every step.

100 million weights then take a second. Ethernet of 1 and 2.5 Gbit/s is below it; that of 10 Gbit/s
is above, also where a busy host measures too little."""

LANDMARKS, TURNS = 16, 4
"""Hosts that are measured to at once, and how often that is done at most."""

Measure = Callable[[Sequence[int]], NDArray[np.float64]]
"""Seconds from every host (rows) to these hosts (columns); NaN where they are not known."""


class Measured(NamedTuple):
    """What one host has measured.

    Attributes:
        pings: seconds that messages have needed to each landmark and back.
        addresses: the host's IP addresses.
        tcp: by IP address, the shortest round trip that the host's kernel has seen.
    """

    pings: Sequence[float]
    addresses: Sequence[str]
    tcp: Mapping[str, float]


def confirmed(hosts: Sequence[Measured], landmarks: Sequence[int]) -> NDArray[np.float64]:
    """The round trips from every host to the landmarks, as a ``Measure`` returns them.

    A message waits for a busy process too, for any time. So a quick one proves that two hosts are
    near, but only the kernel can say that they are far.
    """
    owners = Counter(address for host in hosts for address in host.addresses)
    seconds = np.empty((len(hosts), len(landmarks)))
    for column, landmark in enumerate(landmarks):
        own = [address for address in hosts[landmark].addresses if owners[address] == 1]
        for row, host in enumerate(hosts):
            ping, known = host.pings[column], [host.tcp[a] for a in own if a in host.tcp]
            seconds[row, column] = min([ping, *known]) if known or ping < FAR else np.nan
    return seconds


class Detected(NamedTuple):
    """The sites of a job.

    Attributes:
        sites: the hosts of each.
        inside: the longest round trip in a site, in seconds.
        between: the shortest between two sites.
    """

    sites: list[tuple[int, ...]]
    inside: float
    between: float


def detect(hosts: int, measure: Measure) -> Detected | None:
    """Two or more sites, not all of them single hosts; None for a flat or an unclear network."""
    site_of: dict[int, tuple[int, ...]] = {}
    inside, between = 0.0, np.inf
    for _ in range(TURNS):
        left = [host for host in range(hosts) if host not in site_of]
        count = min(LANDMARKS, len(left))
        landmarks = [left[i * len(left) // count] for i in range(count)]
        seconds = measure(landmarks)
        seconds[landmarks, range(count)] = 0.0
        if np.isnan(seconds).any():
            return None
        near = seconds < FAR
        inside = max(inside, seconds[near].max())
        between = min(between, seconds[~near].min(initial=np.inf))
        for column in near.T:
            site = tuple(np.flatnonzero(column).tolist())
            if any(site_of.setdefault(host, site) != site for host in site):
                return None  # A host is near two that are far from each other.
        if max(map(len, site_of.values())) == 1 or not GAP * inside <= between < np.inf:
            return None
        if len(site_of) == hosts:
            return Detected(sorted(set(site_of.values())), float(inside), float(between))
    return None


def with_fast_links(
    groups: Sequence[tuple[int, ...]], bandwidths: Mapping[int, float]
) -> list[tuple[int, ...]]:
    """The sites among groups of near hosts: a group with a slow link falls into single hosts.

    Args:
        groups: as ``detect`` has found them.
        bandwidths: by host, bits per second to the next host of its group.
    """
    fast = [one for one in groups if all(bandwidths.get(host, 0.0) >= FAST for host in one)]
    alone = [(host,) for one in groups if one not in fast for host in one]
    return sorted([*fast, *alone])

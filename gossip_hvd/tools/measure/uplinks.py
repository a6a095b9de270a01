"""Infers sites from bandwidth alone: groups of machines whose transfers to others share a link.

The rates of all pairs suggest the groups, by hierarchical clustering. They cannot tell a shared
uplink from machines with slow links, so an experiment decides: several pairs across a division
exchange at once, and each pair alone. Only on a shared link do they slow each other down. That
needs two machines on each side; one machine behind an uplink is the same as one with a slow link.
If an uplink is as fast as one machine's link, small sites of odd sizes may be missed or merged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median_low

import numpy as np
from numpy.typing import NDArray

Matrix = NDArray[np.float64]
Pair = tuple[int, int]

Probe = Callable[[Sequence[Pair]], float]
"""Lets these pairs exchange at once, and no others; returns the sum of their rates."""

CLEAR = 1.4
"""A rate is clearly higher than another one if it is so many times as high. Two transfers that
share a link have a factor of 2."""

STRAY = 3.0
"""A slow machine belongs to a site only if it is so many times as fast there as with others."""

PROBED = 8
"""Pairs that exchange at once in an experiment, at most; half of them are also measured alone."""


def shared_uplinks(rates: Matrix, probe: Probe) -> list[list[int]]:
    """The machines of each site; empty if no shared uplink is found.

    Args:
        rates: bytes per second from machine i to machine j while all exchange in pairs, shape
            (machines, machines); NaN if not measured.
        probe: makes an experiment.
    """
    logs = np.log(np.sqrt(rates * rates.T))
    np.fill_diagonal(logs, np.nan)
    # Sites found within each cluster, by its first machine; one site means none.
    found = {machine: [[machine]] for machine in range(len(rates))}
    for first, second in _merges(logs):
        parts = found[first] + found.pop(second)
        if len(parts) == 2 and not _are_apart(parts[0], parts[1], logs, probe):
            parts = [parts[0] + parts[1]]
        found[first] = parts
    (sites,) = found.values()
    return sorted(_without_strays(_refined(sites, logs), logs)) if len(sites) > 1 else []


def _merges(logs: Matrix) -> list[Pair]:
    """Average linkage: the clusters with the highest mean rate between them are merged first."""
    sums, counts = np.nan_to_num(logs), np.isfinite(logs).astype(float)
    left, merges = list(range(len(logs))), []
    while len(left) > 1:
        among = np.ix_(left, left)
        means = np.where(counts[among] > 0, sums[among] / np.maximum(counts[among], 1), -1e9)
        np.fill_diagonal(means, -np.inf)
        first, second = sorted(left[i] for i in divmod(int(means.argmax()), len(left)))
        for table in (sums, counts):
            table[first] += table[second]
            table[:, first] += table[:, second]
        left.remove(second)
        merges.append((first, second))
    return merges


def _are_apart(one: list[int], other: list[int], logs: Matrix, probe: Probe) -> bool:
    """Whether two groups are clearly faster inside, and share a link between them."""
    across = _mean(logs, one, other)
    if not all(_mean(logs, group, group) >= across + np.log(CLEAR) for group in (one, other)):
        return False
    pairs = list(zip(one, other, strict=False))[:PROBED]
    alone = [probe([pair]) for pair in pairs[: PROBED // 2]]
    return CLEAR * probe(pairs) <= len(pairs) * float(np.mean(alone))


def _refined(sites: list[list[int]], logs: Matrix) -> list[list[int]]:
    """Move each machine to the site with which it is fastest on average.

    A pair that had an uplink to itself may be as fast as one inside a site, and mislead a merge.
    """
    for machine in [*range(len(logs))] * 2:
        own = next(site for site in sites if machine in site)
        means = [np.nan_to_num(_mean(logs, [machine], site), nan=-np.inf) for site in sites]
        if len(own) > 1:
            own.remove(machine)
            sites[int(np.argmax(means))].append(machine)
    return sites


def _without_strays(sites: list[list[int]], logs: Matrix) -> list[list[int]]:
    """A machine is a site of its own if it is slow in its site, and hardly slower outside."""
    found, known = [], np.nan_to_num(logs, nan=-np.inf)
    for site in sites:
        inside = known[np.ix_(site, site)].max(axis=1)
        outside = np.delete(known[site], site, axis=1).max(axis=1)
        is_slow = inside + np.log(CLEAR) < median_low(inside)
        strays = np.array(site)[is_slow & (inside < outside + np.log(STRAY))].tolist()
        found += [sorted(set(site) - set(strays)), *([machine] for machine in strays)]
    return found


def _mean(logs: Matrix, rows: list[int], columns: list[int]) -> float:
    """Of the measured pairs; NaN if there is none, so that no comparison holds."""
    known = logs[np.ix_(rows, columns)]
    known = known[np.isfinite(known)]
    return float(known.mean()) if known.size else np.nan

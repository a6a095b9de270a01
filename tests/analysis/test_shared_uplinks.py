"""Which sites ``bench`` infers from bandwidth, on networks whose links are shared fairly."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np
import pytest

from gossip_hvd.tools.measure.links import matchings
from gossip_hvd.tools.measure.uplinks import shared_uplinks

SEEDS = range(8)


class Network:
    """Hosts in a random order, with links of 1 unless ``links`` says otherwise; 10 % of noise.

    Args:
        sizes: the hosts of each site.
        uplink: the bandwidth of each site's uplink.
        seed: of the order and the noise.
        links: of some hosts, by their place in the order of sites.
        backplane: that all transfers share.
        far: the limit of each single transfer between two sites.
    """

    def __init__(
        self,
        sizes: Sequence[int],
        uplink: float,
        seed: int,
        links: Mapping[int, float] | None = None,
        backplane: float = 1e9,
        far: float = 1e9,
    ) -> None:
        self.random = np.random.default_rng(seed)
        self.order = self.random.permutation(sum(sizes)).tolist()
        self.site = dict(zip(self.order, np.repeat(range(len(sizes)), sizes), strict=True))
        self.links = {self.order[place]: rate for place, rate in (links or {}).items()}
        self.uplink, self.backplane, self.far = uplink, backplane, far

    def path(self, pair: tuple[int, int]) -> dict[object, float]:
        """The links of a transfer, with their bandwidths."""
        found = {"all": self.backplane} | {host: self.links.get(host, 1.0) for host in pair}
        if self.site[pair[0]] != self.site[pair[1]]:
            found |= {f"uplink {self.site[host]}": self.uplink for host in pair} | {pair: self.far}
        return found

    def rates(self, pairs: Sequence[tuple[int, int]]) -> list[float]:
        """Max-min fair: all transfers rise together until one of their links is full."""
        paths, rates = {pair: self.path(pair) for pair in pairs}, dict.fromkeys(pairs, 0.0)
        free = {link: rate for path in paths.values() for link, rate in path.items()}
        while paths:
            users = Counter(link for path in paths.values() for link in path)
            rise = min(free[link] / count for link, count in users.items())
            free |= {link: free[link] - rise * count for link, count in users.items()}
            rates |= {pair: rates[pair] + rise for pair in paths}
            paths = {p: path for p, path in paths.items() if min(map(free.get, path)) > 1e-9}
        return [rate * self.random.uniform(0.9, 1.1) for rate in rates.values()]

    def found(self, rounds: int | None = None) -> list[list[int]]:
        rates = np.full((len(self.site),) * 2, np.nan)
        for met in matchings(len(self.site))[:rounds]:
            a, b = zip(*(pair for pair in met.items() if pair[0] < pair[1]), strict=True)
            pairs = list(zip(a, b, strict=True))
            rates[a, b], rates[b, a] = self.rates(pairs), self.rates(pairs)
        return shared_uplinks(rates, lambda pairs: sum(self.rates(pairs)))

    @property
    def sites(self) -> list[list[int]]:
        numbers = set(self.site.values())
        return sorted(sorted(h for h, site in self.site.items() if site == n) for n in numbers)


@pytest.mark.parametrize("uplink", [0.02, 0.7])
@pytest.mark.parametrize("sizes", [(2, 2), (4, 4), (3, 5), (8, 8), (3, 3, 3), (4, 4, 4, 4)])
def test_sites_are_found(sizes: tuple[int, ...], uplink: float) -> None:
    for seed in SEEDS:
        network = Network(sizes, uplink, seed)
        assert network.found() == network.sites, seed


@pytest.mark.parametrize("sizes", [(2, 2), (4, 4), (2, 6), (8, 8), (4, 4, 4, 4)])
def test_sites_are_found_whose_uplink_one_pair_alone_does_not_notice(
    sizes: tuple[int, ...],
) -> None:
    for seed in SEEDS:
        network = Network(sizes, 1.0, seed)
        assert network.found() == network.sites, seed


def test_sites_are_found_if_only_some_pairs_were_measured() -> None:
    network = Network((20, 20), 0.5, seed=0)
    assert network.found(rounds=20) == network.sites


def test_a_machine_that_is_alone_behind_its_uplink_joins_no_other_site() -> None:
    for seed in SEEDS:
        network = Network((3, 3, 1), 0.1, seed)
        assert network.found() == network.sites, seed


def test_fast_machines_inside_a_site_are_no_site() -> None:
    for seed in SEEDS:
        network = Network((4, 4), 0.2, seed, links={0: 10, 1: 10})
        assert network.found() == network.sites, seed


@pytest.mark.extended
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"links": {0: 0.1}},
        {"links": {0: 0.1, 1: 0.1}},
        {"links": {0: 10, 1: 10}},
        {"backplane": 1.0},
        {"backplane": 1.5, "links": {0: 0.1}},
    ],
)
@pytest.mark.parametrize("hosts", [2, 3, 4, 5, 8, 16])
def test_a_flat_network_has_no_sites(hosts: int, options: dict) -> None:
    assert [Network((hosts,), 1.0, seed, **options).found() for seed in SEEDS] == [[]] * len(SEEDS)


def test_slow_transfers_that_share_no_link_make_no_sites() -> None:
    assert Network((4, 4), 100.0, seed=0, far=0.1).found() == []

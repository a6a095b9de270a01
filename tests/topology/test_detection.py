"""Sites are found where round trips show them clearly, and a loaded machine never makes one."""

from __future__ import annotations

import json
import os
import socket
from types import SimpleNamespace

import numpy as np
import pytest

from gossip_hvd.job import sites
from gossip_hvd.topology.detection import LANDMARKS, TURNS, Measured, confirmed, detect
from gossip_hvd.topology.sites import Host
from gossip_hvd.transport.mpi.paths import tcp_round_trips

SEEDS = range(30)


def network(site_of, random, inside=(2e-5, 4e-4), between=(2e-3, 0.2)):
    """The true round trips between hosts."""
    site_of = np.array(site_of)
    size = (len(site_of),) * 2
    same = site_of[:, None] == site_of
    seconds = np.triu(np.where(same, random.uniform(*inside, size), random.uniform(*between, size)))
    return seconds + seconds.T - np.diag(seconds.diagonal())


def detected(seconds, busy=None, kernel=True, asked=None):
    """The sites, if each host answers messages so much later."""
    hosts = len(seconds)
    busy = np.zeros(hosts) if busy is None else busy

    def measure(landmarks):
        if asked is not None:
            asked.append(len(landmarks))
        told = [
            Measured(
                (seconds[host, landmarks] + busy[host] + busy[landmarks]).tolist(),
                [f"{host}", "docker0"],
                {"docker0": 1e-5} | {f"{other}": seconds[host, other] for other in landmarks}
                if kernel
                else {},
            )
            for host in range(hosts)
        ]
        return confirmed(told, landmarks)

    found = detect(hosts, measure)
    return found and found.sites


def groups(site_of):
    return sorted(tuple(np.flatnonzero(site_of == site).tolist()) for site in set(site_of))


def loads(hosts, random):
    """Some hosts are idle, and others always answer late by up to 50 ms."""
    return random.choice([0, 0, 0.004, 0.05], hosts) * random.uniform(0.9, 1, hosts)


@pytest.mark.parametrize("seed", SEEDS)
def test_sites_of_any_sizes_are_found_in_any_order_and_under_load(seed):
    random = np.random.default_rng(seed)
    sizes = [random.integers(2, 9), *random.integers(1, 9, random.integers(1, 12))]
    site_of = random.permutation(np.repeat(range(len(sizes)), sizes))
    assert detected(network(site_of, random), loads(len(site_of), random)) == groups(site_of)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kernel", [True, False])
def test_no_load_makes_sites_of_a_flat_network(seed, kernel):
    random = np.random.default_rng(seed)
    hosts = random.integers(3, 40)
    one_is_busy = 0.02 * (np.arange(hosts) == random.integers(hosts))
    for site_of in (np.zeros(hosts), np.arange(hosts)):  # all near, or all far
        for busy in (loads(hosts, random), one_is_busy):
            assert detected(network(site_of, random), busy, kernel) is None


@pytest.mark.parametrize("seed", SEEDS)
def test_round_trips_without_a_gap_or_without_groups_are_a_flat_network(seed):
    random = np.random.default_rng(seed)
    site_of = [0, 1, 0, 1, 1, 0]
    assert detected(network(site_of, random, (6e-4, 1.4e-3), (1.6e-3, 2.3e-3))) is None
    assert detected(network(site_of, random, (5e-3, 6e-3), (0.1, 0.2))) is None
    bridged = network(site_of, random)
    bridged[0, 1] = bridged[1, 0] = 1e-4
    assert detected(bridged) is None


def test_one_host_that_is_really_far_is_a_site():
    seconds = network([0, 0, 1, 0], np.random.default_rng(0))
    assert detected(seconds) == [(0, 1, 3), (2,)]


@pytest.mark.parametrize(
    ("gigabits", "nodes"),
    [
        ((9.4, 9.4, 9.4, 9.4, None), ((0, 1), (2, 3), (4,))),
        ((9.4, 9.4, 9.4, 0.94, None), ((0, 1), (2,), (3,), (4,))),
        ((0.94, 0.94, 2.3, 2.3, None), ((0,), (1,), (2,), (3,), (4,))),
    ],
)
def test_near_hosts_are_a_site_only_if_their_links_are_fast(gigabits, nodes, monkeypatch, caplog):
    seconds, rings = network([0, 0, 1, 1, 2], np.random.default_rng(0)), []
    world = SimpleNamespace(rank=0, hosts=[*"abcde"], round_trip=seconds.max())
    world.bandwidth = lambda *peers: rings.append(peers) or 1.0
    world.allgather = lambda *_: [json.dumps(one and one * 1e9).encode() for one in gigabits]
    hosts = [Host(name, (rank,), ()) for rank, name in enumerate(world.hosts)]
    monkeypatch.setattr(sites, "hosts_of", lambda _: hosts)
    monkeypatch.setattr(sites, "_round_trips", lambda _, __, landmarks: seconds[:, landmarks])
    assert sites.find_nodes(world, None, "auto").nodes == nodes
    assert rings == [(1, 1)]
    assert ('make them sites by GOSSIP_HVD_SITES="a,b;c,d;e"' in caplog.text) == (len(nodes) > 3)


def test_a_thousand_hosts_measure_to_a_few():
    random = np.random.default_rng(0)
    site_of = random.permutation(np.repeat(range(5), [700, 290, 7, 2, 1]))
    asked = []
    assert detected(network(site_of, random), asked=asked) == groups(site_of)
    assert sum(asked) <= LANDMARKS * TURNS
    asked.clear()
    assert detected(network(range(1000), random), asked=asked) is None
    assert asked == [LANDMARKS]


def test_the_kernel_knows_the_round_trip_to_a_process_that_never_answers():
    with socket.create_server(("127.0.0.2", 0)) as server:
        before = socket.getdefaulttimeout()
        with socket.create_connection(server.getsockname()) as client:
            socket.setdefaulttimeout(5.0)
            try:
                own, seconds = tcp_round_trips()
            finally:
                socket.setdefaulttimeout(before)
            assert client.getsockname()[0] in own
            assert 0 < seconds["127.0.0.2"] < 1
            assert os.get_blocking(client.fileno())

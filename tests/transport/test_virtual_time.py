"""The real engine and flow control keep a step near the link's bound, in virtual time.

The factors are a little above what the seeds give. They are larger without latency: there requests
wait behind data in the model's single queue, which costs more than on the testbed.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from virtual_steps import TimedJob

from benchmarks.virtual_network import VirtualNetwork
from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.engine.gradient_mean import GradientMean
from gossip_hvd.transport import EAGER, FAR, estimator, flows, traffic
from gossip_hvd.transport.exchange import Exchange

TWO = TimedJob(jitter=0.05, warm_up=2, steps=3, polling_thread=True)
FOUR = replace(TWO, nodes=4)
LONG = replace(TWO, round_trip=0.04, bandwidth=100e6, nbytes=32_000_000)

JOBS = {
    "two hosts": (TWO, 1.15),
    "four hosts": (FOUR, 1.15),
    "four hosts, delayed": (replace(FOUR, timing="delayed"), 1.35),
    "four hosts, all-reduce": (replace(FOUR, method="allreduce", nbytes=6_000_000), 1.25),
    "a long link": (LONG, 1.03),
    "a long link, delayed": (replace(LONG, timing="delayed"), 1.05),
    "four hosts on long links": (replace(FOUR, round_trip=0.04), 1.06),
    "four hosts on slow, long links": (
        replace(FOUR, round_trip=0.04, bandwidth=6e6, nbytes=8_500_000, compute=0.2, steps=2),
        1.02,
    ),
    "a shared uplink": (replace(TWO, ranks=2, sites=True, round_trip=0.02), 1.03),
    "a shared uplink, blocking": (
        replace(TWO, ranks=2, sites=True, round_trip=0.02, timing="blocking"),
        1.03,
    ),
    "a straggler": (replace(FOUR, straggler=0.4, round_trip=0.01, steps=4), 1.15),
}
"""Each job, and the factor by which its step may exceed the bound."""


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", JOBS)
def test_a_step_stays_within_its_factor_of_the_bound(name):
    job, factor = JOBS[name]
    for seed in range(2 if job.round_trip >= FAR else 1):  # Short queues take longer to simulate.
        assert 0.97 < job.step_seconds(seed) / job.bound < factor, f"seed {seed}"


@pytest.mark.slow
def test_a_small_all_reduce_is_faster_if_its_requests_do_not_queue_behind_data(monkeypatch):
    job = TimedJob(4, bandwidth=5e5, nbytes=96_000, compute=0.3, method="allreduce")
    job = replace(job, warm_up=1, steps=2, poll_interval=4e-3)
    seconds = job.step_seconds()
    monkeypatch.setattr(Buckets, "has_one_part_a_node", False)
    assert seconds < 0.93 * job.step_seconds()


@pytest.mark.parametrize(("bandwidth", "requests_once"), [(100e6, True), (4e6, False)])
def test_an_all_reduce_on_a_fast_link_has_one_request_for_each_peer_and_stage(
    bandwidth, requests_once, monkeypatch
):
    def count(self, *arguments):
        requests[self.flight] += 1
        send_request(self, *arguments)

    requests, send_request = Counter(), Exchange._send_request
    monkeypatch.setattr(Exchange, "_send_request", count)
    job = TimedJob(3, bandwidth=bandwidth, nbytes=1_200_000, compute=0.01, method="allreduce")
    replace(job, warm_up=1, steps=2, poll_interval=2e-3).step_seconds()
    assert (requests[max(requests)] == 3 * 2 * 2) == requests_once


def test_an_all_reduce_that_has_requested_its_whole_stage_is_idle_between_gradients(monkeypatch):
    def note_idle(flight):
        if flight._round._carrier.exchanges[0].requests_once and flight.unadmitted:
            idle.append(flight.idle)
        return poll(flight)

    idle, poll = [], GradientMean.poll
    monkeypatch.setattr(GradientMean, "poll", note_idle)
    job = TimedJob(3, bandwidth=1e9, nbytes=24_000_000, tensors=2, method="allreduce")
    replace(job, warm_up=1, steps=1).step_seconds()
    assert sum(idle) > len(idle) / 4


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "where", "what", "broken"),
    [
        ("two hosts", traffic.Traffic, "_adaptive_window", lambda *_: 0),
        ("a long link", traffic.Traffic, "_adaptive_window", lambda *_: 0),
        ("four hosts", traffic.Traffic, "_adaptive_window", lambda *_: 1 << 40),
        ("four hosts on long links", estimator, "WINDOW_ROUND_TRIPS", 0),
        ("a shared uplink", estimator.LinkEstimator, "window_for", lambda *_: 0),
        ("four hosts on slow, long links", flows, "REQUEST_TIMEOUT", 0),
    ],
    ids=["no window", "no window, far", "no limit", "no latency", "no estimate", "no order"],
)
def test_broken_flow_control_exceeds_the_factor(name, where, what, broken, monkeypatch):
    job, factor = JOBS[name]
    monkeypatch.setattr(where, what, broken)
    assert job.step_seconds() / job.bound > factor


@pytest.mark.parametrize(("nbytes", "in_turn"), [(320_000, False), (1_280_000, True)])
def test_peers_take_the_link_in_turn_only_if_a_round_exceeds_the_window(
    nbytes, in_turn, monkeypatch
):
    def note_position(self, queue, *arguments, **options):
        positions.add(queue.position)
        return try_reserve(self, queue, *arguments, **options)

    positions, try_reserve = set(), traffic.Traffic.try_reserve
    monkeypatch.setattr(traffic.Traffic, "try_reserve", note_position)
    replace(FOUR, nbytes=nbytes, compute=0.02).step_seconds()
    assert (max(positions) > 0) == in_turn


def test_a_seed_repeats_its_times():
    job = replace(FOUR, nbytes=500_000, compute=0.02)
    assert job.step_seconds(1) == job.step_seconds(1) != job.step_seconds(2)


def arrival_times(network, *transfers):
    times = [None] * len(transfers)
    for place, transfer in enumerate(transfers):
        network.transmit(*transfer, int, lambda at=place: times.__setitem__(at, network.now))
    network.advance(10.0)
    return times


@pytest.mark.parametrize(("nbytes", "trips"), [(EAGER, 0.5), (10 * EAGER, 1.5)])
def test_a_message_takes_its_bytes_and_a_large_one_a_handshake(nbytes, trips):
    times = arrival_times(VirtualNetwork([[0], [1]], 1e7, 0.1), (0, 1, nbytes))
    assert times == pytest.approx([nbytes / 1e7 + trips * 0.1], abs=1e-4)


@pytest.mark.parametrize(
    ("pairs", "seconds"),
    [
        ([(0, 2), (0, 3)], 2),  # one sender
        ([(0, 2), (1, 3)], 2),  # one uplink
        ([(2, 0), (3, 1)], 2),  # one downlink
        ([(0, 2), (2, 0)], 1),  # the two directions
        ([(0, 1), (1, 0)], 0),  # within a group
    ],
)
def test_connections_share_a_link_equally(pairs, seconds):
    network = VirtualNetwork([[0, 1], [2], [3]], 1e7)
    times = arrival_times(network, *((*pair, 10_000_000) for pair in pairs))
    assert times == pytest.approx([seconds] * 2, rel=0.02)


def test_bytes_beyond_the_window_wait_in_the_socket():
    network = VirtualNetwork([[0], [1]], 1e7, 0.01, queue_time=0.01)
    for _ in range(100):
        network.transmit(0, 1, 10_000, int, int)
    assert (network.backlog(0), network.backlog(1)) == (800_000, 0)

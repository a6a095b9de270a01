"""``compression_ratio="auto"`` follows the link, with the real engine in virtual time."""

from __future__ import annotations

import re
from dataclasses import replace

import numpy as np
import pytest
from virtual_steps import TimedJob

from benchmarks import virtual_network
from gossip_hvd.auto import probing
from gossip_hvd.methods import Sparse

pytestmark = pytest.mark.slow

NBYTES, COMPUTE = 4_000_000, 0.26
AT_250 = NBYTES / 250 / COMPUTE
"""Bytes a second that two nodes need at a ratio of 250."""

JOB = TimedJob(
    bandwidth=AT_250,
    round_trip=0.04,
    nbytes=NBYTES,
    tensors=1,
    compute=COMPUTE,
    jitter=0.02,
    method=Sparse("auto"),
    timing="delayed",
    warm_up=0,
    steps=50,
    poll_interval=5e-3,
)


@pytest.fixture(autouse=True)
def small_packets(monkeypatch):
    """The model is far smaller than real ones, so the link is thin, and its window small."""
    monkeypatch.setattr(virtual_network, "PACKET_BYTES", 512)


@pytest.fixture
def frequent_probes(monkeypatch):
    """Every tenth round is a probe, so that few steps need to be simulated."""
    monkeypatch.setattr(probing, "PROBE_SECONDS", 0)
    monkeypatch.setattr(probing, "PROBING", 1e9)


def follow(job, watch=lambda board: None):
    """Return the ratios that all ranks have chosen, and when the steps of the first have ended."""
    said = []
    ends = job.step_ends(watch=watch, say=said.append)
    ranks = job.nodes * job.ranks
    assert said == [text for text in said[::ranks] for _ in range(ranks)]
    ratios = [int(re.search(r"chosen compression_ratio=(\d+) ", text)[1]) for text in said[::ranks]]
    return ratios, np.array(ends[0])


def waiting(ends, since, compute=COMPUTE):
    """Return the part of the time from ``since`` on in which no step has computed."""
    return 1 - compute / np.diff(ends[ends >= since]).mean()


@pytest.mark.release
@pytest.mark.parametrize(
    ("changes", "ratios"),
    [
        ({"bandwidth": 2.3 * AT_250}, []),
        ({"bandwidth": 0.5 * AT_250}, [1000]),
        ({"bandwidth": 0.4 * AT_250}, [1000]),
        ({"bandwidth": 1.3 * AT_250, "ranks": 2, "poll_interval": 2e-3}, [500]),
        ({"bandwidth": 1.3 * AT_250, "round_trip": 1e-4}, [500]),
        ({"bandwidth": 2 * AT_250, "nodes": 3}, [500]),
    ],
    ids=["fits", "BERT on 55 Mbit/s", "barely", "two ranks", "near", "three nodes"],
)
def test_the_ratio_settles_where_steps_hardly_wait(changes, ratios):
    chosen, ends = follow(replace(JOB, **changes))
    assert chosen == ratios
    assert waiting(ends, ends[9]) < 0.05
    assert np.diff(ends).max() < 7 * COMPUTE


def test_spare_bandwidth_lowers_the_ratio(frequent_probes):
    assert follow(replace(JOB, bandwidth=100 * AT_250, steps=30))[0] == [125, 50]


def test_a_slow_machine_is_not_taken_for_a_slow_link(frequent_probes):
    assert follow(replace(JOB, bandwidth=2.3 * AT_250, straggler=0.5, steps=30))[0] == []


@pytest.mark.release
def test_steps_hardly_wait_in_the_minute_after_the_bandwidth_has_halved():
    def watch(board):
        board.network.bandwidth = AT_250 * (2.3 if board.network.now < 2 else 1.15)

    chosen, ends = follow(replace(JOB, steps=230), watch)
    assert chosen in ([500], [700])
    assert waiting(ends, 2) < 0.05


@pytest.mark.extended
@pytest.mark.parametrize(("nodes", "ranks"), [(2, 2), (3, 1)])
def test_slow_steps_call_for_a_probe_at_once(nodes, ranks):
    def watch(board):
        board.network.bandwidth = AT_250 * (100 if board.network.now < 2 else 0.6)

    chosen, ends = follow(replace(JOB, nodes=nodes, ranks=ranks, steps=25), watch)
    assert chosen == [1000]
    assert waiting(ends, ends[16]) < 0.05


def test_a_link_that_lets_bursts_pass_changes_the_ratio_ever_more_rarely(frequent_probes):
    said = []

    def watch(board):  # It seems fast until more than at a ratio of 250 is sent.
        board.network.bandwidth = AT_250 * (2.7 if said and "=125 from" in said[-1] else 100)

    replace(JOB, steps=55).step_ends(watch=watch, say=said.append)
    changes = [re.search(r"=(\d+) from step (\d+)", text).groups() for text in said[::2]]
    ratios, rounds = np.array(changes, int).T
    assert list(ratios[:3]) == [125, 250, 180]
    assert rounds[2] - rounds[1] > 2 * rounds[0]

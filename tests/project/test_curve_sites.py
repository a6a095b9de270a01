"""The fewest bytes that the benchmark between sites expects on an uplink."""

from __future__ import annotations

import pytest

from benchmarks.curve.points import RUNNERS, Point, read_link


def point(name: str) -> Point:
    megabits, round_trip, sites = read_link(name)
    return Point(megabits, 0.6, 8_000_000, 8, round_trip, sites)


@pytest.mark.parametrize(
    ("sites", "runner", "copies"),
    [
        ("3+5", "backward", 1),
        ("3x3", "backward", 1),
        ("3x3", "ddp-fp16", 4 / 3 / 2),
        ("3x3", "accurate", 4 / 3 * 7.5 / 32),
        ("4+4", "decentralized", 4.125 / 32),
        ("3x3", "decentralized", 2 * 4.125 / 32),
    ],
)
def test_the_fewest_bytes_of_an_uplink(sites: str, runner: str, copies: float) -> None:
    assert point(f"200@20/{sites}").least_bytes(RUNNERS[runner]) == pytest.approx(copies * 8e6)

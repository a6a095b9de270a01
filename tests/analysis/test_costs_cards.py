"""The cost model knows the copies between a GPU and its host, and how pinned memory is rounded."""

from __future__ import annotations

import json

import pytest

from gossip_hvd.cli import main
from gossip_hvd.costs import Job, Speeds, predict
from gossip_hvd.methods import SGP, Method, method_of
from gossip_hvd.tools.costs.speeds import COPYING

NBYTES = 320_000_000
INSTANT = Speeds(1e15, latency=0.0, mixing=1e15, message=0.0)


class Hooked(SGP):
    def after_step(self, *_: object) -> None:
        """A hook of its own needs the whole model on the host."""


@pytest.mark.parametrize(
    ("method", "timing", "ranks", "copies", "memory"),
    [
        ("crossover", "atc", 1, 2.0, 2 * 2**29),
        ("crossover", "awc", 1, 0.0, 2 * 2**29),
        ("crossover", "atc", 4, 0.5, 2 * 2**27),
        ("crossover", "awc", 4, 0.0, 2 * 2**27),
        ("sgp", "atc", 1, 2.0, 2 * 2**29),
        (Hooked(), "atc", 1, 6.0, NBYTES + 2**29),
    ],
)
def test_a_step_waits_for_copies(
    method: str | Method, timing: str, ranks: int, copies: float, memory: int
) -> None:
    job = Job.of(4, ranks, NBYTES, compute=1.0, pcie=1e10)
    found = predict(method_of(method), job, INSTANT, timing)
    assert found.waiting == pytest.approx(copies * NBYTES / 1e10, abs=1e-5)
    assert found.memory == memory


def test_only_the_messages_of_quantized_gossip_cross_pcie() -> None:
    job = Job.of(4, 1, NBYTES, compute=1.0, pcie=1e8)
    found = predict(method_of("crossover"), job, INSTANT, "atc", "int4")
    bytes_per_weight = found.waiting * job.pcie / (NBYTES / 4)
    assert 1.0 < bytes_per_weight < 1.3


def test_the_host_copies_a_quantized_message_at_both_ends() -> None:
    job = Job.of(4, 1, NBYTES, compute=1.0, pcie=1e15)
    found = predict(method_of("crossover"), job, INSTANT, "atc", "int8")
    assert found.waiting == pytest.approx(2 * (NBYTES / 4) / COPYING, rel=0.1)


def test_plan_takes_the_rate_of_pcie(capsys: pytest.CaptureFixture[str]) -> None:
    given = "--model-mb 10 --compute-ms 1 --method crossover --pcie 80mbit --json"
    assert main(["plan", *given.split()]) == 0
    assert json.loads(capsys.readouterr().out)["predictions"][0]["waiting"] == pytest.approx(2.0)

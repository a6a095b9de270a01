"""What a step costs between sites, and how ``plan`` is told of them."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from gossip_hvd.cli import main
from gossip_hvd.costs import Job, Measured, Speeds, in_sites, predict
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import AllReduce, Crossover
from gossip_hvd.tools.costs.prediction import ROUND_OVERHEAD

FREE = {"latency": 1e-9, "mixing": 1e18}
MODEL = "--model-mb 10 --compute-ms 300 --method crossover --json"


def speeds(inside: float) -> Speeds:
    """Uplinks of 10 MB/s; only bytes on links take time."""
    return Speeds(1e7, **FREE, site=Speeds(inside, **FREE))


def job(sizes: tuple[int, ...], inside: float, ranks: int = 1) -> Job:
    return in_sites(Job.of(sum(sizes), ranks, 10**7, 0.3), sizes, speeds(inside))


@pytest.mark.parametrize("sizes", [(1, 1), (4, 4), (3, 5), (3, 3, 3)])
def test_one_copy_crosses_an_uplink_whatever_is_behind_it(sizes: tuple[int, ...]) -> None:
    for method, copies in ((Crossover(), 1), (AllReduce(), 2 * (len(sizes) - 1) / len(sizes))):
        found = predict(method, job(sizes, 1e15), speeds(1e15), "blocking")
        assert found.sent == pytest.approx(copies * 1e7, rel=1e-3)
        assert found.seconds == pytest.approx(0.3 + copies, rel=0.05)


def test_a_slow_network_inside_a_site_costs_its_ring() -> None:
    ring, hidden = 2 * 3 / 4 * 0.5, 0.3 * 2 / 3 * 15 / 16
    assert job((2, 4), 2e7).compute == pytest.approx(0.3 + ring - hidden)


def test_the_link_of_a_single_machine_limits_its_uplink() -> None:
    slow = job((1, 1), 5e6)
    assert predict(Crossover(), slow, speeds(5e6)).seconds == pytest.approx(2.3 + ROUND_OVERHEAD)


def test_sites_must_fit_the_job_and_the_speeds() -> None:
    flat = Job.of(8, 1, 10**7, 0.3)
    with pytest.raises(ConfigError, match="division of 8 machines"):
        in_sites(flat, (4, 3), speeds(1e9))
    with pytest.raises(ConfigError, match="lack `site`"):
        in_sites(flat, (4, 4), Speeds(1e7))


def planned(arguments: str, capsys: pytest.CaptureFixture[str]) -> dict:
    assert main(f"plan {MODEL} {arguments}".split()) == 0
    return json.loads(capsys.readouterr().out)


def test_plan_takes_sites_from_arguments_or_a_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    given = "--sites 3,5 --local 2 --uplink 200mbit --round-trip 20ms --bandwidth 1gbit"
    found, file = planned(given, capsys), tmp_path / "bench.json"
    file.write_text(json.dumps(found))
    wanted = Measured(8, 2, Speeds.of_link(200e6, 0.01, Speeds.of_link(1e9)), (3, 5))
    assert Measured.read(file) == wanted
    assert planned(f"--measured {file}", capsys) == found
    faster = replace(wanted.speeds, bandwidth=2 * wanted.speeds.bandwidth)
    other = planned(f"--measured {file} --nodes 12 --uplink 400mbit", capsys)
    assert other["cluster"] == Measured(12, 2, faster, (6, 6)).plain()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("--sites 4,4", "--sites needs --uplink"),
        ("--uplink 1gbit", "--uplink needs --sites"),
        ("--sites 4,4 --nodes 6 --uplink 1gbit", "--nodes says 6"),
        ("--sites 2x1000 --local 8 --uplink 1gbit", "ranks in a site"),
    ],
)
def test_plan_names_what_is_missing(
    arguments: str, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(f"plan {MODEL} {arguments}".split()) == 2
    assert words in " ".join(capsys.readouterr().err.split())


def test_a_file_whose_sites_do_not_fit_is_refused(tmp_path: Path) -> None:
    cluster = Measured(8, 1, speeds(1e9), (3, 4)).plain()
    (file := tmp_path / "bench.json").write_text(json.dumps({"cluster": cluster}))
    with pytest.raises(ConfigError, match="7 machines, not 8"):
        Measured.read(file)

"""On simulated hosts a job finds its sites, and one copy of the model crosses each uplink.

``make test-links`` runs these tests, which need root.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from launch import SLOWER

from benchmarks.testbed import Sites, Testbed

pytestmark = [pytest.mark.links, pytest.mark.slow]

ROOT = Path(__file__).parents[3]
NAME, NETWORK = "gu", 61

NODES = """
from gossip_hvd.tools.bare_job import bare_job
with bare_job() as (world, cluster):
    if not world.rank:
        print(cluster.nodes)
"""


def run(bed: Testbed, *arguments: object) -> tuple[str, str]:
    """The last line of a job's output, and its errors."""
    command = [*bed.mpirun(1), sys.executable, *map(str, arguments)]
    how = {"capture_output": True, "text": True, "timeout": 90 * SLOWER}
    done = bed.run(command, env={"PYTHONPATH": f"{ROOT}"}, **how)
    assert not done.returncode, done.stdout + done.stderr
    return done.stdout.splitlines()[-1], done.stderr


@pytest.mark.parametrize(("adapter", "sizes"), [("torch", (2, 3)), ("keras", (2, 1, 1))])
def test_one_copy_crosses_each_uplink(adapter: str, sizes: tuple[int, ...], tmp_path: Path) -> None:
    sites = Sites(sizes, "1gbit", 4, interleaved=True)
    with Testbed(sites=sites, name=NAME, network=NETWORK) as bed:
        line, errors = run(bed, ROOT / "tests/programs/sites_on_hosts.py", NAME, tmp_path, adapter)
        assert f'GOSSIP_HVD_SITES="{bed.declaration}"' in errors
    copies, mean = json.loads(line), 2 * (len(sizes) - 1) / len(sizes)
    print(copies)
    assert copies.pop("nodes") == len(sizes)
    expected = {"save": 0, "restore": 0, "average of what is not gossiped": mean}
    expected["merging restore"] = 2  # weights and momentum
    assert copies == pytest.approx({what: expected.get(what, 1) for what in copies}, abs=0.1)


@pytest.mark.parametrize("round_trip", [None, 3])
def test_a_flat_network_has_no_sites(round_trip: float | None) -> None:
    with Testbed(4, name=NAME, network=NETWORK, round_trip=round_trip) as bed:
        assert run(bed, "-c", NODES)[0] == "((0,), (1,), (2,), (3,))"


@pytest.mark.parametrize(
    ("rate", "nodes"), [(None, "((0, 1), (2,))"), ("1gbit", "((0,), (1,), (2,))")]
)
def test_near_hosts_are_a_site_only_on_a_fast_link(rate: str | None, nodes: str) -> None:
    with Testbed(rate=rate, sites=Sites((2, 1), None, 10), name=NAME, network=NETWORK) as bed:
        line, errors = run(bed, "-c", NODES)
    assert line == nodes, errors
    assert ("stay separate nodes" in errors) == bool(rate)

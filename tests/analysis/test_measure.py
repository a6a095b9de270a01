"""The command ``bench``: which nodes measure together, and which links it reports as slow."""

from __future__ import annotations

import json
import re
import shlex
import sys
from itertools import combinations
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from launch import ROOT, launch
from machines import Machines

from gossip_hvd.cli import main
from gossip_hvd.costs import Measured
from gossip_hvd.tools.commands.bench import _plan_command
from gossip_hvd.tools.measure.bench import BenchOptions
from gossip_hvd.tools.measure.busy import Usage, busy, busy_since
from gossip_hvd.tools.measure.links import findings, matchings

NAMES = ("a", "b", "c", "d", "e")


@pytest.mark.parametrize("nodes", range(2, 10))
def test_every_pair_measures_once(nodes: int) -> None:
    rounds = matchings(nodes)
    assert all(met[met[node]] == node != met[node] for met in rounds for node in met)
    pairs = [pair for met in rounds for pair in met.items() if pair[0] < pair[1]]
    assert sorted(pairs) == list(combinations(range(nodes), 2))
    assert len(rounds) == nodes - 1 + nodes % 2


@pytest.mark.parametrize("nodes", [3, 4, 5])
def test_the_node_with_half_the_rate_is_named(nodes: int) -> None:
    noise = np.random.default_rng(nodes).uniform(0.9, 1.1, (nodes, nodes))
    rates = 1e8 * noise
    np.fill_diagonal(rates, np.nan)
    assert findings(rates, NAMES) == []
    rates[1, :] *= 0.5
    rates[:, 1] *= 0.5
    rates[[0, 1], [1, 0]] = np.nan  # with many nodes, some pairs are not measured
    (found,) = findings(rates, NAMES)
    assert found.startswith("b sends")


def test_a_slow_link_between_two_fast_nodes_is_named() -> None:
    rates = np.full((4, 4), 1e8)
    rates[2, 3] = 4e7
    assert findings(rates, NAMES) == [
        "From c to d only 40 MB/s pass; each of them reaches 100 MB/s with others."
    ]
    assert findings(rates[2:, 2:], NAMES) == [], "with only one link, none can be called slow"


def test_a_machine_is_busy_by_other_programs_and_not_by_its_ranks() -> None:
    ranks = [("a", Usage(own=4.5, used=10, total=10)), ("b", Usage(own=1, used=8, total=10))] * 2
    (found,) = busy([*ranks, ("c", Usage(0, 0, 0))])
    assert "took 60% of the processors of b" in found


def test_containers_on_one_machine_do_not_find_each_other_busy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def of_four_pods(world, mine, what):
        return [[mine[0], f"pod{rank}", 2.5, 10, 10] for rank in range(4)]

    monkeypatch.setattr("gossip_hvd.tools.measure.busy.gather_values", of_four_pods)
    assert busy_since(Usage.now(), SimpleNamespace(world=None)) == []


PROGRAM = """
import sys
from gossip_hvd.cli import main
assert main(["info", "--json"]) == 0
sys.exit(main(["bench", *sys.argv[1:]]))
"""


@pytest.mark.release
@pytest.mark.slow
def test_info_and_bench_on_real_ranks(tmp_path: Path) -> None:
    file = tmp_path / "bench.json"
    arguments = ("--steps", "1", "--model-mb", "0.5", "--compute-ms", "2", "--json", f"{file}")
    done = launch(PROGRAM, 4, *arguments, environ={"GOSSIP_HVD_NODE_SIZE": "2"})
    assert done.code == 0, done.text
    assert not done.left
    report, end = json.JSONDecoder().raw_decode(done.out)
    assert [node["ranks"] for node in report["nodes"]] == [[0, 1], [2, 3]]
    assert "all exchange in pairs" in " ".join(done.out[end:].split())
    assert main(*printed_commands(done.out[end:])) == 0
    assert "\x1b" not in done.out, "output to a pipe has colours"
    assert [done.err.count(f"[{part}/9] ") for part in range(1, 10)] == [1] * 9
    found = json.loads(file.read_text())
    cluster = Measured.read(file)
    assert (cluster.nodes, cluster.ranks) == (2, 2)
    assert found["inside"]["bandwidth"] > 0
    assert {one["method"] for one in found["steps"]} >= {"allreduce", "crossover", "gossip_pga"}
    assert all(one["measured"] > 2e-3 for one in found["steps"])


@pytest.mark.release
@pytest.mark.slow
def test_bench_needs_two_nodes() -> None:
    done = launch(
        "from gossip_hvd.cli import main; raise SystemExit(main(['bench']))",
        2,
        environ={"GOSSIP_HVD_NODE_SIZE": "2"},
    )
    assert done.code == 2, done.text
    assert "there is one node" in done.err


@pytest.mark.release
@pytest.mark.slow
def test_bench_measures_between_and_inside_declared_sites(tmp_path: Path) -> None:
    file, environ = tmp_path / "b.json", {"GOSSIP_HVD_NODE_SIZE": "1", "GOSSIP_HVD_SITES": "0,2;1"}
    program = "import sys; from gossip_hvd.cli import main; sys.exit(main(sys.argv[1:]))"
    done = launch(program, 3, "bench", "--steps", "0", "--json", f"{file}", environ=environ)
    assert done.code == 0, done.text
    assert "GOSSIP_HVD_SITES='0,2;1'" in done.out
    assert "Inside a site: " in done.out
    cluster = Measured.read(file)
    assert (cluster.nodes, cluster.ranks, cluster.sites) == (3, 1, (2, 1))
    (command,) = printed_commands(done.out)
    assert main(command) == 0
    without_file = _plan_command(cluster, BenchOptions(nbytes=10**7), None)[3:]
    assert {"--sites", "--uplink"} < {*without_file}
    assert main(without_file) == 0


def printed_commands(text: str) -> list[list[str]]:
    """Return the arguments of every command of this package that a text shows."""
    found = re.findall(r"(?m)(?:python -m |^)gossip_hvd (.*)", text)
    return [shlex.split(line, comments=True) for line in found]


@pytest.mark.release
@pytest.mark.slow
def test_the_link_check_of_two_machines_and_every_command_that_it_prints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pages = "docs/guide/anywhere.md", "docs/reference/meeting.md"
    page = "".join((ROOT / one).read_text(encoding="utf-8") for one in pages)
    blocks = "".join(re.findall(r"(?s)```sh\n(.*?)```", page))
    bench, *plans = sorted(one for one in printed_commands(blocks) if one[0] in ("bench", "plan"))
    with Machines(tmp_path) as machines:
        program = sys.executable, "-m", "gossip_hvd"
        a = machines.start("a", *program, *bench)
        b = machines.start("b", *program, "bench", "--steps", "0")
        texts = [one.ends(limit=120).text for one in (a, b)]
    monkeypatch.chdir(tmp_path / "a")
    for text in texts:
        assert "A round trip takes" in text
        (command,) = printed_commands(text)
        plans.append(command)
    for command in plans:
        assert main(command) == 0, command
        assert capsys.readouterr().out.startswith("The default trains")

"""Large sizes on the command line: work grows with the nodes only, and limits are stated."""

from __future__ import annotations

import json
import sys
import tracemalloc
from pathlib import Path
from typing import Any

import pytest

from gossip_hvd.cli import main
from gossip_hvd.costs import Job, Measured, Speeds, predict
from gossip_hvd.methods import METHODS, method_of

PLAN = "plan --model-mb 35 --compute-ms 100"


def work(name: str, nodes: int) -> tuple[int, int]:
    """Calls of functions, and the most bytes at a time, for a plan; arrays show in the second."""
    job, calls = Job.of(nodes, 1, 35_000_000, 0.1, segments=1), 0

    def count(*_: Any) -> None:
        nonlocal calls
        calls += 1

    tracemalloc.start()
    sys.setprofile(count)
    try:
        predict(method_of(name), job, Speeds.of_link(10e9))
        return calls, tracemalloc.get_traced_memory()[1]
    finally:
        sys.setprofile(None)
        tracemalloc.stop()


@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.parametrize("name", METHODS)
def test_the_work_of_a_plan_is_linear_in_the_nodes(name: str) -> None:
    nodes = 1500  # n² is beyond both limits.
    calls, nbytes = work(name, nodes)
    assert calls < 400 * nodes
    assert nbytes < 4000 * nodes


@pytest.mark.parametrize(
    ("asked", "limit"),
    [
        (f"{PLAN} --nodes 1000000", "to 100000"),
        (f"{PLAN} --local 1000000", "to 1024"),
        ("peers --rounds 1000000", "limit is 10,000"),
        ("peers --method allreduce --nodes 5000", "limit is 1,000,000"),
        ("peers --method gossip_diloco --nodes 2000 --rounds 30", "limit is 1,000,000"),
        ("peers --nodes 1000000", "limit is 10,000"),
        ("peers --segments 1000000", "limit is 10,000"),
        ("peers --nodes 1000 --rounds 1000 --segments 1000", "limit is 1,000,000"),
        ("simulate --nodes 1000000", "to 20000"),
        ("simulate --segments 1000000000000", "limit is 10,000"),
        ("simulate --steps 10000000000", "to 1000000000"),
        ("simulate --problem consensus --method gossip_diloco --nodes 5000", "limit is 10,000,000"),
        ("simulate --method gossip --option peers=1000000000", "limit is 1,024"),
        ("bench --ranks 100000", "to 1024"),
        ("bench --steps 1000000", "to 10000"),
        ("bench --compute-ms 1000000000", "limit is 600,000"),
        ("bench --model-mb 1000000000", "limit is this machine's"),
        ("info --ranks 100000", "to 1024"),
        ("launch --hosts localhost --ranks 100000", "to 1024"),
    ],
)
def test_a_size_beyond_the_limit_is_refused_before_any_output(
    asked: str, limit: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(asked.split()) == 2
    out, error = capsys.readouterr()
    assert not out
    assert limit in error


@pytest.mark.parametrize(("nodes", "ranks", "limit"), [(10**9, 1, 100_000), (4, 10**9, 1024)])
def test_a_measured_file_has_the_same_limits(
    nodes: int, ranks: int, limit: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = Measured(nodes, ranks, Speeds.of_link(1e9)).plain()
    (path := tmp_path / "bench.json").write_text(json.dumps({"cluster": cluster}))
    assert main([*PLAN.split(), "--measured", str(path)]) == 2
    assert f"from 1 to {limit}" in capsys.readouterr().err


def test_a_simulation_names_an_option_without_effect(capsys: pytest.CaptureFixture[str]) -> None:
    asked = "simulate --problem consensus --nodes 2 --steps 1 --method local_sgd --wire-dtype int8"
    assert main(asked.split()) == 0
    assert capsys.readouterr().err.count("wire_dtype 'int8' has no effect") == 1

"""The results of a churn run, computed from files as its processes write them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from benchmarks.churn.summary import summarize


def write(path: Path, *lines: tuple[float, str, dict[str, Any]]) -> None:
    """Write the file of one process, with an incomplete last line, as if it had been killed."""
    texts = [json.dumps({"time": time, "what": what, **more}) for time, what, more in lines]
    path.write_text("\n".join(texts) + '\n{"time": 3')


def steps(first: int, last: int) -> list[tuple[float, str, dict[str, Any]]]:
    """The lines of a process that takes one step in each second."""
    return [(t, "step", {"step": t, "loss": 2.0, "nodes": 2}) for t in range(first, last + 1)]


def test_participation_efficiency_and_hangs_of_a_run(tmp_path: Path) -> None:
    looks = [(t, "look", {}) for t in range(101)]
    write(tmp_path / "driver.jsonl", *looks[:41], (40.5, "kill", {"host": "a"}), *looks[41:])
    write(tmp_path / "a-1.jsonl", (0, "ready", {}), *steps(0, 40))
    write(tmp_path / "a-2.jsonl", (50, "ready", {}), *steps(60, 100), (100, "end", {}))
    write(tmp_path / "b-3.jsonl", (0, "ready", {}), *steps(0, 100), (100, "end", {}))
    found = summarize(tmp_path, ended=True)
    assert (found.faults, found.hangs, found.wrong) == (1, 0, 0)
    assert found.participation == pytest.approx((40 + 40 + 100) / (40 + 50 + 100))
    assert found.efficiency == pytest.approx(1.0)
    assert (found.pauses, found.returns) == ([1], [10])
    assert str(found).startswith("churn: 1 faults, participation 94.7 %, efficiency 100.0 %")
    assert summarize(tmp_path, ended=False).hangs == 1


def test_time_while_the_machine_was_suspended_does_not_count(tmp_path: Path) -> None:
    write(tmp_path / "driver.jsonl", *[(t, "look", {}) for t in (0, 1, 2, 302, 303)])
    lines = [*steps(0, 2), *steps(302, 303), (303, "wrong sum", {})]
    write(tmp_path / "a-1.jsonl", (0, "ready", {}), *lines)
    found = summarize(tmp_path, ended=True)
    assert (found.hangs, found.wrong) == (0, 1)


def test_the_ranks_of_one_node_do_not_replace_each_other(tmp_path: Path) -> None:
    write(tmp_path / "driver.jsonl", *[(t, "look", {}) for t in range(41)])
    write(tmp_path / "a-1.jsonl", (0, "ready", {}), *steps(1, 40), (40, "end", {}))
    write(tmp_path / "a-2.jsonl", (0.5, "ready", {}), *steps(1, 40), (40, "end", {}))
    found = summarize(tmp_path, ended=True)
    assert found.participation == pytest.approx((39 + 39) / (40 + 39.5))

"""``make test`` and ``make test-rest`` together run every test once."""

from __future__ import annotations

import os
import subprocess
import sys

import parts
import pytest
from launch import ROOT

IS_SLOW = {
    **{f"matrix[{row}]": row >= 10 for row in range(20)},
    **{f"launches[{row}]": True for row in range(3)},
    "long": True,
    "new": False,
    "new and slow": True,
}
DURATIONS = {"matrix": parts.MAIN_SECONDS / 4, "launches": parts.LONGEST_ROW, "long": 100.0}


def test_a_part_has_evenly_spread_rows_and_every_function_without_a_time():
    rows = {f"matrix[{row}]" for row in (0, 5, 10, 15)}
    assert parts.choose("main", IS_SLOW, DURATIONS) == {*rows, "launches[0]", "new", "new and slow"}
    assert parts.choose("quick", IS_SLOW, DURATIONS) == {"new"}


def test_ci_runs_both_parts_and_they_have_every_test_once():
    main, rest = (parts.choose(part, IS_SLOW, DURATIONS) for part in ("main", "rest"))
    assert sorted([*main, *rest]) == sorted(IS_SLOW)
    lines = (ROOT / ".ci" / "run").read_text().splitlines()
    targets = " ".join(line for line in lines if line.startswith("make ")).split()
    assert {"test", "test-rest"} <= set(targets)


def test_the_whole_programs_exist():
    functions = [name for name in parts.stored_durations() if parts.is_defined(name)]
    for program in parts.WHOLE_PROGRAMS:
        assert any(function.endswith(program) for function in functions), program


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "expected"), [(0, "NOT RUN"), (3600, "1 passed")])
def test_a_time_limit_reports_what_it_leaves_out(seconds, expected):
    test = f"{__file__}::test_the_whole_programs_exist"
    command = [sys.executable, "-m", "pytest", f"--time-limit={seconds}", test]
    environment = {**os.environ, "GOSSIP_TESTS_COLD": "1"}
    assert expected in subprocess.check_output(command, cwd=ROOT, env=environment, text=True)

"""Divides the tests among ``make test-quick``, ``make test`` and ``make test-rest`` by their times.

A test function with parameters is a matrix, and each combination is one of its rows. A part runs
as many rows of each function as fit into a budget of seconds, evenly spread. ``make test-rest``
runs exactly what ``make test`` leaves out. A function without a stored time runs whole in both
``make test`` and, unless it is marked ``slow``, ``make test-quick``.

``make test-all`` runs everything. To store its times: python tests/helpers/parts.py build/tests.xml
"""

from __future__ import annotations

import json
import statistics
import sys
from collections import defaultdict
from pathlib import Path
from xml.etree import ElementTree

DURATIONS = Path(__file__).resolve().parents[1] / "durations.json"
"""By test function, the mean seconds of a row while three workers share two cores."""

PARTS = ("quick", "main", "rest")

QUICK_SECONDS, MAIN_SECONDS = 0.4, 2.0
"""The budget of one function in ``make test-quick`` and in ``make test``."""

LONGEST_ROW = 10.0
"""``make test`` has at least one row of every function whose rows take at most so many seconds."""

WHOLE_PROGRAMS = (
    "test_one_job.py::test_a_killed_machine_joins_when_its_command_is_run_again",
    "test_one_job.py::test_all_go_on_from_the_furthest_whichever_disk_is_new",
    "test_keras_meeting.py::test_two_machines_learn_the_mean_of_their_targets",
    "test_torch_ddp.py::test_nodes_of_two_ranks",
    "test_torch_same_batch.py::test_hugging_faces_trainer",
    "test_torch_same_batch.py::test_lightning",
    "test_examples.py::test_the_script_of_getting_started_gossips_and_learns",
    "test_run_trainers.py::test_lightning_with_a_data_loader_worker",
)
"""``make test`` also has a row of these, so that it trains in each way that README shows."""

WALL_PER_PROCESSOR_SECOND = 1.6
"""Checks that share a launch report only their processor time."""


def function_of(test: str) -> str:
    """Return the id of a test without its parameters."""
    return test.partition("[")[0]


def choose(part: str, is_slow: dict[str, bool], durations: dict[str, float]) -> set[str]:
    """Return the tests of a part.

    Args:
        part: one of ``PARTS``.
        is_slow: by the id of every test, whether it is marked ``slow``.
        durations: see ``DURATIONS``.
    """
    if part == "rest":
        return is_slow.keys() - choose("main", is_slow, durations)
    rows = defaultdict(list)
    for test, slow in is_slow.items():
        if part == "main" or not slow:
            rows[function_of(test)].append(test)
    chosen = set()
    for function, tests in rows.items():
        count = _rows_that_fit(part, function, durations.get(function, 0.0), len(tests))
        chosen.update(tests[i * len(tests) // count] for i in range(count))
    if part == "main":
        chosen |= choose("quick", is_slow, durations)
    return chosen


def _rows_that_fit(part: str, function: str, seconds: float, rows: int) -> int:
    budget = QUICK_SECONDS if part == "quick" else MAIN_SECONDS
    if rows * seconds <= budget:
        return rows
    count = int(budget / seconds)
    if part == "main" and (seconds <= LONGEST_ROW or function.endswith(WHOLE_PROGRAMS)):
        return max(1, count)
    return count


def stored_durations() -> dict[str, float]:
    """Read ``DURATIONS``."""
    return json.loads(DURATIONS.read_text(encoding="utf-8"))


def durations_in(report: Path) -> dict[str, list[float]]:
    """Return the seconds of each function's rows, from a report of ``--junitxml``."""
    rows = defaultdict(list)
    for case in ElementTree.parse(report).iter("testcase"):
        seconds = float(case.attrib["time"])
        for own in case.iterfind("properties/property[@name='processor seconds']"):
            seconds = WALL_PER_PROCESSOR_SECOND * float(own.attrib["value"])
        file = case.attrib["classname"].replace(".", "/")
        rows[function_of(f"{file}.py::{case.attrib['name']}")].append(seconds)
    return rows


def is_defined(function: str) -> bool:
    """Return whether the test function of this id exists."""
    name, _, test = function.partition("::")
    file = DURATIONS.parents[1] / name
    return file.exists() and f"def {test}(" in file.read_text(encoding="utf-8")


def store(report: Path) -> None:
    """Replace the stored times of the functions in a report; short ones need none."""
    durations = {name: one for name, one in stored_durations().items() if is_defined(name)}
    for function, times in durations_in(report).items():
        durations.pop(function, None)
        if sum(times) > QUICK_SECONDS:
            durations[function] = float(f"{statistics.fmean(times):.2g}")
    DURATIONS.write_text(json.dumps(durations, indent=0, sort_keys=True) + "\n", encoding="utf-8")


if __name__ == "__main__":
    store(Path(sys.argv[1]))

"""Divided batches on machines that meet by address: without Horovod, with a loss and a return."""

from __future__ import annotations

import json

import pytest
from launch import ROOT
from machines import Machines, warm_python

pytestmark = pytest.mark.slow
PROGRAM = ROOT / "tests" / "programs" / "speeds_job.py"


def steps_of(machine) -> dict[int, tuple[list[int], float]]:
    lines = (json.loads(line.removeprefix("step ")) for line in machine.lines("step "))
    return {step: (rows, weight) for step, rows, weight in lines}


@pytest.mark.release
@pytest.mark.parametrize("front", ["sampler", "loader"])
def test_a_slow_machine_that_returns_takes_up_its_share_of_the_epoch(tmp_path, front) -> None:
    declared = {"SPEED": "1/3"} if front == "sampler" else {}
    with Machines(tmp_path, ON_NODE_LOSS="continue") as machines:
        fast = machines.start("fast", *warm_python(), PROGRAM, front)
        fast.wait_for("wait")  # The first to arrive has rank 0.
        slow = machines.start("slow", *warm_python(), PROGRAM, front, **declared)
        slow.wait_for("step [22,")
        slow.kill()
        fast.wait_for("alone")
        back = machines.start("slow", *warm_python(), PROGRAM, front, **declared)
        assert fast.ends().lines("ends") == back.ends().lines("ends") != []
    ours, theirs = steps_of(fast), steps_of(back)
    first = min(theirs)
    assert ours[first - 1][1] == 1  # A machine that is left alone has no factor.
    for step, (rows, weight) in theirs.items():
        assert len(rows) + len(ours[step][0]) == 16
        assert weight == pytest.approx(len(rows) / 8)
    assert len(theirs[first][0]) < 8
    epoch = range(first - first % -10, first - first % -10 + 10)
    read = [row for step in epoch for row in ours[step][0] + theirs[step][0]]
    assert sorted(read) == list(range(160))

"""Machines that meet are one job under every kind of script; ``programs/one_job.py`` has the rules.

An epoch has 12 steps of 8 rows, and a checkpoint is saved after every eighth step.
"""

from __future__ import annotations

import shutil

import pytest
from one_job_machines import KINDS, Job, assert_one_model, rows_of, said, steps_of
from repeats import in_turn

pytestmark = pytest.mark.slow

ALL_ROWS = list(range(96))


def cases(*values):
    """Every kind of script with one of the values, and with all of them under ``make soak``."""
    return [(kind, value) for turn, kind in enumerate(KINDS) for value in in_turn(values, turn)]


def assert_schedule(*machines):
    for one in (one for machine in machines for one in said(machine, "step")):
        assert one["rate"] == pytest.approx(0.02 / (1 + one["step"] / 10), rel=1e-5), one


@pytest.mark.parametrize("kind", KINDS)
def test_three_machines_divide_an_epoch_and_end_with_one_model(kind, tmp_path):
    with Job(kind, tmp_path, MACHINES="3") as job:
        machines = [job.run(name, {"steps": 8}) for name in "abc"]
        assert_one_model(*machines)
    assert all(steps_of(one) == list(range(8)) for one in machines)
    assert sorted(row for one in machines for row in rows_of(one, range(8))) == ALL_ROWS
    assert_schedule(*machines)


@pytest.mark.extended
@pytest.mark.release(except_rows="lightning")
@pytest.mark.parametrize("kind", KINDS)
def test_all_go_on_from_the_furthest_whichever_disk_is_new(kind, tmp_path):
    (tmp_path / "first").mkdir()
    with Job(kind, tmp_path / "first") as job:
        first = [one.ends(well=False) for one in job.run_both({"killed at": 18})]
    assert sorted(rows_of(first[0], range(12)) + rows_of(first[1], range(12))) == ALL_ROWS
    untrained = said(first[0], "begin")[0]["loss"]
    for kept, new in ("ba", "ab"):
        shutil.copytree(tmp_path / "first" / kept / "saved", tmp_path / kept / kept / "saved")
        with Job(kind, tmp_path / kept) as job:
            a, b = job.run_both(**{new: {"seed": 1}})
            assert_one_model(a, b)
        assert steps_of(a) == steps_of(b) == list(range(16, 30))
        assert said(a, "begin") == said(b, "begin")
        assert said(a, "begin")[0]["loss"] < 0.7 * untrained
        assert_schedule(a, b)
        epoch = [rows_of(one, range(12, 16)) for one in first] + [
            rows_of(one, range(16, 24)) for one in (a, b)
        ]
        assert sorted(row for rows in epoch for row in rows) == ALL_ROWS
        notice = "no machine has" if kind == "keras" else "has trained for 16 steps"
        assert all(notice in one.text for one in (a, b))


@pytest.mark.extended
@pytest.mark.release(except_rows="loop|transformers")
@pytest.mark.parametrize(("kind", "lost"), cases("a", "b"))
def test_a_killed_machine_joins_when_its_command_is_run_again(kind, lost, tmp_path):
    endless = {"steps": 12_000, "pause": 0.05}
    with Job(kind, tmp_path, ON_NODE_LOSS="continue") as job:
        both = dict(zip("ab", job.run_both(endless, **{lost: {"killed at": 10}}), strict=True))
        both.pop(lost).ends(well=False)
        (survivor,) = both.values()
        survivor.wait_for('"step": 14')
        again = job.run(lost, {**endless, "stops after": 27, "seed": 1})
        assert_one_model(again, survivor)
    steps = steps_of(again)
    assert steps[0] > 14
    assert steps == list(range(steps[0], steps[-1] + 1))
    assert steps_of(survivor) == list(range(steps[-1] + 1))
    assert_schedule(survivor, again)
    rest = range(steps[0], steps[0] // 12 * 12 + 12)
    assert set(rows_of(again, rest)).isdisjoint(rows_of(survivor, range(rest.stop - 12, rest.stop)))
    epoch = range(rest.stop, rest.stop + 12)
    assert sorted(rows_of(again, epoch) + rows_of(survivor, epoch)) == ALL_ROWS
    assert not said(again, "log"), "one process of the job logs"
    assert steps_of(survivor, "log")[-20:] == steps[-20:]


@pytest.mark.release
@pytest.mark.parametrize(("kind", "stopping"), cases("b", "a"))
def test_all_stop_at_one_step_when_one_machine_wants_to(kind, stopping, tmp_path):
    with Job(kind, tmp_path) as job:
        a, b = job.run_both({"steps": 120}, **{stopping: {"stops after": 5}})
        assert_one_model(a, b)
    assert 4 <= steps_of(a)[-1] < 24
    assert steps_of(a, "log") == steps_of(a)
    assert not said(b, "log")


@pytest.mark.release
@pytest.mark.parametrize("kind", KINDS)
def test_unequal_lengths_are_refused_by_name_before_the_first_step(kind, tmp_path):
    with Job(kind, tmp_path) as job:
        for one in job.run_both(a={"steps": 24}, b={"steps": 36}):
            assert "the machines cannot train together" in one.ends(well=False).text
            assert not steps_of(one)

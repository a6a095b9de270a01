"""``fit`` on machines that meet is one job; ``shared/test_one_job.py`` has the common scenarios."""

from __future__ import annotations

import sys

import pytest
from launch import PROGRAMS
from machines import Machines
from one_job_machines import Job, assert_one_model, said, steps_of

pytestmark = [pytest.mark.slow, pytest.mark.release]

ENDLESS = {"steps": 12_000, "pause": 0.05}


def assert_positions(*machines):
    """Keras's epochs and batches, by which schedules count, have followed the steps."""
    for one in (one for machine in machines for one in said(machine, "position")):
        assert (one["epoch"], one["batch"]) == divmod(one["step"], 12), one


def test_sigterm_lets_a_machine_save_and_leave_and_a_stop_is_resumed(tmp_path):
    leaves = {"killed at": 2, "signal": "SIGTERM"}
    with Job("keras", tmp_path, ON_NODE_LOSS="continue") as job:
        a, b = job.run_both(ENDLESS, a=leaves, b={"requests a stop at": 17})
        assert a.ends(well=False).process.returncode == 143
        assert len(list((tmp_path / "a" / "saved").iterdir())) == 1
        assert 2 <= steps_of(a)[-1] < 7
        last = steps_of(b.ends())[-1]
        assert 17 <= last < 22
        assert steps_of(b, "log")[-1] == last
    with Job("keras", tmp_path, ON_NODE_LOSS="abort") as job:
        a, b = job.run_both({"steps": 26})
        assert_one_model(a, b)
    assert steps_of(a) == list(range(last + 1, 26))
    assert_positions(a, b)


def test_a_join_does_not_restart_the_epochs_of_an_elastic_fit(tmp_path):
    elastic = ENDLESS | {"elastic": True, "gossip": {"recipe": "accurate"}}
    with Job("keras", tmp_path, ON_NODE_LOSS="continue") as job:
        a, b = job.run_both(elastic, a={"killed at": 14})
        a.ends(well=False)
        b.wait_for('"step": 17')
        again = job.run("a", elastic | {"stops after": 14})
        assert_one_model(again, b)
    assert steps_of(b) == list(range(steps_of(again)[-1] + 1))
    assert_positions(again, b)
    assert "nobody saves" not in b.text, "the script asks for the main process"


@pytest.mark.parametrize("elastic", [False, True])
def test_fit_waits_for_a_lost_machine_unless_it_is_told_to_go_on(elastic, tmp_path):
    options = ENDLESS | {"elastic": elastic}
    with Job("keras", tmp_path) as job:
        a, b = job.run_both(options, a={"killed at": 5})
        a.ends(well=False)
        b.wait_for("waits until the lost machine is started again")
        again = job.run("a", options | {"stops after": 3})
        assert_one_model(again, b)
    assert steps_of(again)[0] <= 10


def test_starts_and_decisions_are_the_jobs_and_the_end_is_checked(tmp_path):
    program = sys.executable, PROGRAMS / "keras_decisions.py"
    with Machines(tmp_path, ON_NODE_LOSS="abort") as machines:
        first = machines.start("a", *program, 0)
        first.wait_for("waiting for 1 more", limit=120)
        both = first, machines.start("b", *program, 1)
        for one in both:
            assert len(one.ends(well=False, limit=120).lines("checked: ")) == 3, one.text
            assert "GOSSIP_HVD_MEET is set, but this SGD trains on this machine alone" in one.text
            assert "the machines end with different models" in one.text
            assert "only machine 1 has changed them" in one.text

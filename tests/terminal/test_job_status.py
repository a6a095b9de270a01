"""The numbers of ``status`` follow from what the ranks have measured."""

from __future__ import annotations

import io
import json
import logging
import time

import pytest

from gossip_hvd import messages
from gossip_hvd.anywhere.rendezvous.run_folder import STATUS, TASK, new_run_folder
from gossip_hvd.anywhere.supervisor.display import end_line
from gossip_hvd.anywhere.terminal import totals
from gossip_hvd.anywhere.terminal.status import job_status, machine_report, step_seconds_alone
from gossip_hvd.anywhere.terminal.status_lines import status_line
from gossip_hvd.cli import main
from gossip_hvd.job import transfers
from gossip_hvd.output_streams import say


def rank(number, samples, compute, step=2.0):
    times = compute and {"step_seconds": step, "compute_seconds": compute}
    times = times and times | {"waiting": 1 - compute / step}
    return {"data_rank": number, "step": 30, "samples": samples, "times": times, "bits": 1e6}


def machine(host, *ranks, size=None):
    return machine_report(ranks, size or len(ranks)) | {"host": host, "round_trip_ms": 40.0}


def test_the_job_is_compared_with_its_fastest_machine_without_its_waits():
    fast, slow = machine("a", rank(0, 8, 0.4), rank(1, 8, 0.5)), machine("b", rank(2, 8, 2.0))
    status = job_status([slow, fast])
    assert status["speedup"] == pytest.approx((24 / 2) / (16 / 0.5))
    assert status_line(status, 30) == "SLOWER than one machine (0.38 times); step 30, 75% waiting"
    assert len(f"gossip_hvd: {status_line(status, 10_000_000)}") <= 80
    assert step_seconds_alone([slow, fast]) == pytest.approx(24 / (16 / 0.5))


def test_two_machines_are_never_more_than_twice_as_fast_as_one():
    status = job_status([machine(host, rank(n, 8, 2.2, step=2.0)) for n, host in enumerate("ab")])
    assert status["speedup"] == 2
    assert status_line(status, 30).startswith("up to 2.00 times as fast as one machine; step 30")


def test_a_whole_step_that_was_timed_takes_the_place_of_the_upper_bound():
    reports = [machine(host, rank(n, 16, 0.56, step=0.6)) for n, host in enumerate("ab")]
    for seconds, line in ((None, "the speed is not measured"), (0.72, "1.20 times as fast")):
        for one in reports:
            one["times"]["whole_seconds"] = seconds
        assert status_line(job_status(reports), 30).startswith(line)


def test_without_batch_sizes_all_ranks_count_alike():
    status = job_status([machine("a", rank(0, None, 2.0)), machine("b", rank(1, 8, 2.0))])
    assert (status["speedup"], status["samples_per_second"]) == (2.0, None)


def test_a_machine_keeps_its_number_when_the_first_is_lost():
    status = job_status([machine("b", rank(2, 8, 1.0))], known={0})
    assert [one["machine"] for one in status["machines"]] == [1]


def test_what_is_not_measured_yet_is_not_shown():
    status = job_status([machine("a", rank(0, 8, None), size=2), machine("b", rank(2, 8, 1.0))])
    assert status["speedup"] is status["machines"][0]["mbit_per_second"] is None
    assert status_line(status, 30) == "the speed is not measured yet; step 30"


class Clock:
    now = waited = 0.0

    def monotonic(self):
        return self.now


def test_the_time_alone_has_the_evaluations_but_not_the_waits(monkeypatch):
    monkeypatch.setattr(totals, "time", clock := Clock())
    monkeypatch.setattr(totals, "seconds_waited", lambda: clock.waited)
    counted = totals.Totals(None)
    for step in range(10):  # 2 s of computation and 1 s of waiting; alone a step takes 4 s.
        clock.now += 3 + (100 if step == 6 else 0)  # an evaluation
        clock.waited += 1
        for optimizer in (0, 1):
            counted.count_step(optimizer, 2.0 if step > 3 else None)
        if step == 3:
            assert counted.as_json()["seconds_alone"] is None
    clock.now += 1000  # between two trainings, of which the second is in another process
    counted = totals.Totals(counted.as_json())
    clock.now += 2
    counted.count_step(2, 2.0)
    job = {"machines": 2, "most_machines": 2, "same_batch": True, "same_model": True}
    assert end_line(counted.as_json() | job) == (
        "11 steps in 2 minutes and 12 seconds (one machine: about 2 minutes and 24 seconds). "
        "Both machines hold the same model."
    )


def test_the_last_line_adds_up_the_absences_of_this_machine_and_of_others(monkeypatch):
    monkeypatch.setattr(totals, "time", clock := Clock())
    clock.time = clock.monotonic
    counted = totals.Totals(None)
    for seconds, is_complete in ((9, True), (1, True), (6, False), (2, False), (3, True)):
        clock.now += seconds
        counted.count_absence(is_complete=is_complete)
    counted = totals.Totals(counted.as_json())  # a restart
    for seconds in (60, 1):
        clock.now += seconds
        counted.count_absence(is_complete=True)
    job = {"machines": 2, "most_machines": 2, "same_batch": True, "same_model": True}
    line = end_line(counted.as_json() | job | {"longest_away": counted.seconds_away})
    assert "A machine was away for 1 minute and 11 seconds in all." in line


@pytest.mark.parametrize("job", [{"same_model": False}, {"same_model": None}, {"machines": 1}])
def test_the_same_model_is_claimed_only_if_it_was_compared(job):
    done = {"steps": 1, "seconds": 1, "seconds_alone": None, "machines": 2, "most_machines": 2}
    assert "same model" not in end_line(done | {"same_model": True} | job)


def test_a_long_transfer_shows_in_the_terminal_and_in_status(monkeypatch, capsys, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", f"{tmp_path}")
    monkeypatch.setattr(transfers, "time", clock := Clock())
    with new_run_folder() as folder:
        folder.write(TASK, {"meet": "a:1", "pid": 1})
        monkeypatch.setenv("GOSSIP_HVD_RUN_DIR", f"{folder.path}")
        for clock.now, done in ((0, 0), (1, 50), (2, 100)):
            transfers.report_transfer("receiving a small model", done, 100)
        for clock.now, done in ((0, 0), (2, 10**7), (4, 2 * 10**7), (6, 3 * 10**7)):
            transfers.report_transfer("receiving the model", done, 10**9)
        expected = (
            "gossip_hvd: receiving the model: 20 MB of 1 GB, 3 minutes and 16 seconds left.\n"
        )
        assert capsys.readouterr().err == expected
        main(["status"])
        assert "model: 30 MB of 1 GB, 3 minutes and 14 seconds left." in capsys.readouterr().out
        transfers.report_transfer("receiving the model", 10**9, 10**9)
        main(["status", "--json"])
        assert json.loads(capsys.readouterr().out)["transfer"] is None
        for clock.now, done, total in ((10, 0, 100), (14, 50, 100), (15, 0, 0)):  # A peer is lost.
            transfers.report_transfer("averaging", done, total)
            assert bool(folder.read("transfer.json")) == (done == 50)


@pytest.mark.parametrize(
    ("lacks_rows", "state", "verdict"),
    [
        (False, "training", "this machine trains alone"),
        (True, "waiting", "it does not go on without the lost machine"),
    ],
)
def test_status_tells_whether_a_survivor_trains_or_waits(
    monkeypatch, capsys, tmp_path, lacks_rows, state, verdict
):
    monkeypatch.setattr("tempfile.tempdir", f"{tmp_path}")
    status = job_status([machine("a", rank(0, 8, 1.0))], {0, 1})
    with new_run_folder() as folder:
        folder.write(TASK, {"meet": "a:1", "pid": 1})
        folder.write(STATUS, status | {"lacks_rows": lacks_rows, "time": time.time()})
        main(["status"])
        assert f"is {state}: {verdict}" in capsys.readouterr().out
        main(["status", "--json"])
        assert json.loads(capsys.readouterr().out)["state"] == state


def test_no_line_is_glued_to_a_progress_bar(monkeypatch):
    tqdm = pytest.importorskip("tqdm").tqdm
    monkeypatch.setattr(tqdm, "monitor_interval", 0)
    monkeypatch.setattr("sys.stderr", terminal := io.StringIO())
    monkeypatch.setattr(
        logging.getLogger("gossip_hvd"), "handlers", [logging.StreamHandler(terminal)]
    )
    with tqdm(total=10, desc="bar"):
        say("gossip_hvd: said\n")
        messages.warn("topic", "logged")
    lines = terminal.getvalue().split("\n")
    assert [line.rpartition("\r")[2] for line in lines[:2]] == [
        "gossip_hvd: said",
        "gossip_hvd: logged",
    ]
    assert lines[1].startswith("\rbar"), "it is drawn again"


def test_a_message_does_not_choose_the_start_method_of_multiprocessing(monkeypatch):
    """tqdm's lock does, when it is made; the program's ``set_start_method`` would then raise."""
    tqdm = pytest.importorskip("tqdm").tqdm
    monkeypatch.delattr(tqdm, "_lock", raising=False)
    messages.warn("topic", "logged")
    messages.show("said")
    assert not hasattr(tqdm, "_lock")

"""The numbers of ``status`` follow from what the ranks have measured."""

from __future__ import annotations

import pytest

from gossip_hvd.adapter.status import job_status, machine_report
from gossip_hvd.supervisor.display import status_line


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
    assert status_line(status) == (
        "machine 0 (a): step 30, 8 samples/s, 75% waiting, 2 Mbit/s, 40 ms round trip | "
        "machine 1 (b): step 30, 4 samples/s, 0% waiting, 1 Mbit/s, 40 ms round trip | "
        "the job has 12 samples/s, 0.38 times the speed of its fastest machine alone"
    )


def test_two_machines_are_never_more_than_twice_as_fast_as_one():
    status = job_status([machine(host, rank(n, 8, 2.2, step=2.0)) for n, host in enumerate("ab")])
    assert status["speedup"] == 2


def test_without_batch_sizes_all_ranks_count_alike():
    status = job_status([machine("a", rank(0, None, 2.0)), machine("b", rank(1, 8, 2.0))])
    assert (status["speedup"], status["samples_per_second"]) == (2.0, None)


def test_a_machine_keeps_its_number_when_the_first_is_lost():
    status = job_status([machine("b", rank(2, 8, 1.0))], known={0})
    assert [one["machine"] for one in status["machines"]] == [1]


def test_what_is_not_measured_yet_is_not_shown():
    status = job_status([machine("a", rank(0, 8, None), size=2), machine("b", rank(2, 8, 1.0))])
    assert status["speedup"] is status["machines"][0]["mbit_per_second"] is None
    assert status_line(status).startswith("machine 0 (a): step 30, 40 ms round trip | ")
    assert status_line(status).endswith("the job's speed is not measured yet")

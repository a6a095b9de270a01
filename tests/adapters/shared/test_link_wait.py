"""A job without ``"auto"`` is told once to try it, but only if its link is the cause."""

from __future__ import annotations

import random
import re
from types import SimpleNamespace

import pytest
from lone_check import lone_check, window_of
from tuned_job import TunedJob

from gossip_hvd.adapter.checks.auto_gain import would_gain
from gossip_hvd.adapter.checks.link_wait import LinkWait
from gossip_hvd.auto.candidates import ExchangeConfig
from gossip_hvd.auto.step_times.measurements import RoundTimes
from gossip_hvd.auto.step_times.processor import CpuTimes
from gossip_hvd.auto.step_times.round_timer import RoundTimer

DEFAULT = ExchangeConfig("backward", None)


def told(job, windows=3, arithmetic=0.0, given=()):
    """Return what rank 0 says after the ranks have reported these steps so many times."""
    check, said = lone_check(LinkWait, job.train(8).engines[0], given=given)
    measured = {"step_seconds": job.step_seconds(6), "compute_seconds": job.compute}
    common = {"measured": measured, "arithmetic": arithmetic}
    reports = [common | {"least_wait": one.tuner.timer.least_wait()} for one in job.engines]
    for _ in range(windows):
        check.on_window(window_of(job.engines[0].cluster.nodes, reports))
    return said


def test_it_says_for_how_long_the_job_waits_and_what_to_try():
    (line,) = told(TunedJob(0.7, asked=DEFAULT))
    assert re.match(r"this job waits for its link for [5-7]\d% of its time", line)
    assert line.endswith("or add recipe='auto' to keep your method.")


@pytest.mark.parametrize("asked", [("blocking", None), ("backward", "bfloat16")])
def test_it_names_the_options_that_would_keep_the_job_from_choosing(asked):
    given = ("wire_dtype",) if asked[1] else ("timing",)
    (line,) = told(TunedJob(0.7, cluster=2, asked=ExchangeConfig(*asked)), given=given)
    assert "Try method='auto'" in line
    assert f"Leave out {given[0]}," in line


def test_of_two_optimizers_only_the_first_advises():
    first = TunedJob(0.4, asked=DEFAULT)
    second = TunedJob(0.4, asked=DEFAULT, beside=first)
    assert len(told(first)) == 1
    least = [job.engines[0].tuner.timer.least_wait() for job in (first, second)]
    assert would_gain(first.engines[0], least[0])
    assert not would_gain(second.engines[0], least[1])


def test_one_slow_backward_pass_does_not_shorten_the_wait():
    timer, usual = RoundTimer(), RoundTimes(compute=2.0, waited=4.0, hidden=1.0)
    timer.times += [RoundTimes(5.0, 1.0, 4.0), usual, usual]
    assert timer.least_wait() == usual


@pytest.mark.parametrize("late", ["always the same", "any"])
def test_late_peers_are_no_slow_link(late):
    job, draw = TunedJob(0.001, asked=DEFAULT), random.Random(0)
    job.pause = lambda rank, step: 0.4 * (draw.random() < 0.3 if late == "any" else rank == 2)
    assert not told(job)
    assert job.step_seconds(6) > 1.5 * job.compute


@pytest.mark.parametrize(
    ("transfer", "asked", "how"),
    [
        (0.9, DEFAULT, {"windows": 1}),
        (0.9, DEFAULT, {"arithmetic": 0.5}),
        (0.11, DEFAULT, {}),
        (2.5, ExchangeConfig("delayed", "int4"), {}),
        (0.9, ExchangeConfig("auto", "auto"), {}),
    ],
    ids=["one window", "a slow processor", "a short wait", "nothing is better", "with auto"],
)
def test_otherwise_it_is_silent(transfer, asked, how):
    assert not told(TunedJob(transfer, cluster=2, asked=asked), **how)


def test_a_wait_for_the_host_library_is_no_computation():
    now = [0.0]
    timer = RoundTimer(lambda: now[0], lambda: CpuTimes(used=now[0]))
    for _ in range(2):
        now[0] += 8.0
        timer.waited_for_host(6.0)
        timer.round_begins(None, polled=0.0)
        timer.round_ends()
        timer.keep_sample(0)
        timer.program_resumes()
    assert timer.times[-1][:2] == (2.0, 6.0)
    assert timer.samples[-1].cpu == 2.0


@pytest.mark.parametrize(
    ("before", "during", "own_work"),
    [(0.0, 0.2, 0.2), (0.6, 0.2, 0.0), (0.3, 0.25, 0.15), (0.6, 0.0, 0.0)],
    ids=["only the transfer", "another program", "both", "a program that has ended"],
)
def test_a_longer_wait_for_a_core_during_the_transfer_is_the_librarys_work(
    before, during, own_work
):
    now, queued = [0.0], [0.0]
    timer = RoundTimer(lambda: now[0], lambda: CpuTimes(now[0], queued[0]))
    flight = SimpleNamespace(unadmitted=[], sent_chunks=1)
    now[0], queued[0] = 3.0, before
    timer.backward_begins()
    now[0], queued[0] = 4.0, before + during
    timer.round_begins(flight, polled=0.0)
    timer.round_ends()
    assert timer.times[-1].own_work == pytest.approx(own_work)
    assert timer.times[-1].queued == pytest.approx(before + during - own_work)


def test_a_hooks_wait_for_a_core_counts_once():
    now, queued = [3.0], [0.0]
    timer = RoundTimer(lambda: now[0], lambda: CpuTimes(now[0], queued[0]))
    now[0] = 6.0
    with timer.working():
        timer.backward_begins()
        now[0], queued[0] = 6.3, 0.2
    timer.round_begins(SimpleNamespace(unadmitted=[], sent_chunks=1), 0.0)
    timer.round_ends()
    assert timer.times[-1].own_work == pytest.approx(0.3)

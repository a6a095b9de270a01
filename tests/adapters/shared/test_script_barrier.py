"""A script that waits for all ranks in every step is told so, if it would be faster without."""

from __future__ import annotations

import json
import re
from unittest import mock

import numpy as np
import pytest
from late_calls import LateClock
from lone_check import lone_check, window_of
from tuned_job import TunedJob

from gossip_hvd import messages
from gossip_hvd.adapter.checks.script_barrier import (
    MOST_STEPS,
    NAMED_LINES,
    RecentSteps,
    ScriptBarrier,
)
from gossip_hvd.auto.candidates import ExchangeConfig
from gossip_hvd.collectives import script_calls
from gossip_hvd.collectives.script_calls import script_line
from gossip_hvd.topology.nodes import Cluster

BLOCKING, DELAYED = ExchangeConfig("blocking", None), ExchangeConfig("delayed", None)
LINE = "train.py:7 (allreduce)"


def jitter(nodes=8, steps=4 * MOST_STEPS):
    return 0.2 * np.random.default_rng(0).lognormal(0, 0.4, (steps, nodes))


def equal(nodes=8):
    return np.full((4 * MOST_STEPS, nodes), 0.2)


def told(compute, asked=DELAYED, calls=lambda step: [LINE], window=MOST_STEPS, **how):
    """Return what rank 0 says of ranks that compute for these seconds, by step and rank."""
    latency, round_trip = how.pop("latency", 0.0), how.pop("round_trip", 0.0)
    about = {"least_wait": [0.2, how.pop("link", 0.0), 0.0], "arithmetic": 0.0}
    engine = TunedJob(0.001, **{"cluster": compute.shape[1], "asked": asked} | how).engines[0]
    said, clocks = [], [LateClock() for _ in compute[0]]
    roster = mock.Mock(round_trip=round_trip)
    check, _ = lone_check(ScriptBarrier, engine, roster=roster, service=lambda kind: None)
    ranks = [(clock, RecentSteps(clock.calls)) for clock in clocks]
    for _, recent in ranks:
        recent.stepping(0)
    for step, seconds in enumerate(compute, 1):
        for rank, (clock, recent) in enumerate(ranks):
            clock.compute(seconds, rank, latency)
            for line in calls(step):
                with clock.calls.timed(line):
                    pass
            recent.stepping(step)
        if step % window == 0 and check.sampler.enabled:
            reports = [about | {"script_calls": recent.report()} for _, recent in ranks]
            longest = max(len(json.dumps(report)) for report in reports)
            assert longest < 1600, "MPI sends 4 kB eagerly, and other checks need the rest"
            with mock.patch.object(messages, "warn", lambda _, text, **how: said.append(text)):
                check.on_window(window_of(engine.cluster.nodes, reports))
    return said


def test_it_names_the_line_and_the_share_once():
    compute = jitter()
    (text,) = told(compute)
    judged = compute[MOST_STEPS : 2 * MOST_STEPS]
    assert f"at {LINE}. That takes {1 - judged.mean() / judged.max(1).mean():.0%} of" in text
    assert "delayed" not in text


def test_the_step_that_it_promises_is_that_of_the_engine_without_the_call():
    compute = np.tile(jitter(4, 24), (2, 1))
    (text,) = told(compute, window=24)
    job = TunedJob(0.001, asked=DELAYED, compute=0.05, overlaps=False)
    job.pause = lambda rank, step: compute[step, rank] - 0.05
    promised, before = (int(ms) / 1000 for ms in re.findall(r"(\d+) ms", text))
    assert job.train(24).step_seconds(23) == pytest.approx(promised, rel=0.1)
    assert job.step_seconds(23) < 0.9 * before


def test_rounds_that_wait_for_all_nodes_need_delayed_timing_too():
    in_turn = np.tile([[1.0, 0.2], [0.2, 1.0]], (MOST_STEPS, 1))
    (text,) = told(in_turn, BLOCKING)
    assert "Also pass timing='delayed'" in text


def test_a_method_that_seldom_exchanges_gains_without_delay():
    (text,) = told(jitter(), BLOCKING, method="local_sgd")
    assert "delayed" not in text


@pytest.mark.parametrize("asked", [BLOCKING, DELAYED])
def test_the_latency_of_the_call_counts_without_late_ranks(asked):
    (text,) = told(equal(2), asked, latency=0.1, round_trip=0.1)
    assert "33%" in text
    assert "about 200 ms instead of 300 ms" in text


def test_long_steps_add_up_over_windows_and_nodes_may_have_several_ranks():
    assert len(told(jitter(8, 64), window=4, cluster=Cluster.grouped(8, 2))) == 1


def test_several_lines_are_named_with_the_costliest_first():
    lines = [
        f"{'x' * script_calls.LONGEST_PATH}:{number} (allreduce)" for number in range(9, 0, -1)
    ]
    (text,) = told(jitter(), calls=lambda step: lines)
    assert f"at {lines[0]} and " in text
    assert text.count("(allreduce)") == NAMED_LINES


@pytest.mark.parametrize(
    ("compute", "how"),
    [
        pytest.param(0.2 + jitter() / 10, {}, id="little delay"),
        pytest.param(jitter() / 20, {}, id="a few milliseconds"),
        pytest.param(jitter()[: MOST_STEPS + 1], {}, id="one verdict"),
        pytest.param(jitter(), {"asked": BLOCKING, "method": "allreduce"}, id="all-reduce"),
        pytest.param(equal() * ([1] * 7 + [3]), {}, id="one is always slower"),
        pytest.param(equal() * ([1] * 7 + [3]) + jitter() / 4, {}, id="slower, with jitter"),
        pytest.param(jitter(), {"calls": lambda step: [LINE] * (step % 10 == 0)}, id="seldom"),
        pytest.param(jitter(), {"calls": lambda s: [LINE] * 50 * (s % 20 == 0)}, id="evaluation"),
        pytest.param(jitter(), {"link": 0.1}, id="rounds wait for the link"),
        pytest.param(equal(), {"latency": 0.3}, id="the call queues behind a round"),
    ],
)
def test_nothing_is_said(compute, how):
    assert not told(compute, **how)


def test_an_evaluation_by_the_same_line_does_not_count():
    compute = equal(2)
    compute[19::20, 0] = 30.0
    calls = {"calls": lambda step: [LINE] * (50 if step % 20 == 0 else 1)}
    (text,) = told(compute, latency=0.1, round_trip=0.1, **calls)
    assert "about 200 ms instead of 300 ms" in text


def test_only_operations_that_the_script_calls_by_name_are_its_own():
    ours, script = script_calls.__file__, ("train.py", 7, "main")
    assert script_line([(ours, 1, "wait"), (ours, 2, "allreduce"), script]) == LINE
    assert not script_line([(ours, 2, "allreduce"), (ours, 3, "on_train_batch_end"), script])

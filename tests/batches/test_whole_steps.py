"""Whole steps are timed only where they fit into memory, and shares recover without them."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest

from gossip_hvd.anywhere.supervisor.display import end_line
from gossip_hvd.job.batches import step_planner
from gossip_hvd.job.batches.sample_weight import SampleWeight
from gossip_hvd.job.batches.step_division import StepDivision, StepShape

ROWS, PASSES = StepShape(1, 32, 1), StepShape(1, 8, 4)


def simulate(shape, rooms, slowness=lambda _: 1, delay=0, steps=300):
    """Return the first machine's part of each step, and what it has published last.

    ``rooms`` are the multiples of its activations that each machine could hold, ``slowness`` is
    that of the second machine by step, and new plans hold ``delay`` steps later.
    """
    planners, weights, history = [], [SampleWeight(lambda: [[0], [1]]) for _ in rooms], []
    first = StepDivision(dict.fromkeys((0, 1), shape), {0: 1, 1: 1})
    for machine, (room, weight) in enumerate(zip(rooms, weights, strict=True)):
        current = SimpleNamespace(
            service=mock.Mock(return_value=weight), roster=SimpleNamespace(data_shard=(machine, 2))
        )
        with mock.patch.object(step_planner.session, "current", return_value=current):
            how = {"follows_speeds": True, "has_room_for": lambda growth, room=room: growth <= room}
            planners.append(step_planner.StepPlanner(first, machine, **how))
        planners[-1].measure_whole_steps(after=0)
    for step in range(steps):
        reports = {}
        for machine, planner in enumerate(planners):
            division = planner.division(step)
            assert division == planners[0].division(step)
            planner.publish(division)
            part = 1 if division.is_whole else division.parts[machine]
            planner.end_step(division, (slowness(step) if machine else 1) * (0.55 + 0.45 * part))
            timings = planner.take_timings()
            reports[machine] = [SimpleNamespace(timings=timings, fits_whole=planner.fits_whole)]
            history += [part] * (machine == 0)
        for planner in planners if step % (delay + 1) == 0 else ():
            planner.hear(reports, planner.steps + delay)
    return history, weights[0].step


@pytest.mark.parametrize(
    ("shape", "rooms", "choice", "whole"),
    [
        (ROWS, (4, 4), "auto", [3, 4, 130, 258]),
        (ROWS, (9, 3), "auto", []),
        (ROWS, (0, 0), "always", [3, 4, 130, 258]),
        (ROWS, (9, 9), "never", []),
        (PASSES, (0, 0), "never", [1, 128, 256]),
    ],
)
def test_a_whole_batch_needs_room_on_all_machines(shape, rooms, choice, whole, monkeypatch):
    monkeypatch.setenv("GOSSIP_HVD_WHOLE_BATCHES", choice)
    history, published = simulate(shape, rooms)
    assert [step for step, part in enumerate(history) if part == 1] == whole
    assert published.times_whole_steps == bool(whole)
    assert published.fraction == (pytest.approx(0.775) if whole else None)


@pytest.mark.parametrize("delay", [0, 5])
def test_without_whole_steps_a_slow_spell_fixes_no_shares_for_good(delay):
    history, _ = simulate(ROWS, (0, 0), lambda step: 5 if step < 40 else 1, delay)
    assert history[39] > 0.8
    assert set(history[70:]) == {0.5}
    history, _ = simulate(ROWS, (0, 0), lambda step: 5 if step < 4 else 1, delay)
    assert set(history[140:]) == {0.5}
    history, _ = simulate(ROWS, (0, 0), lambda _: 3, delay)
    assert min(history[120], history[250]) > 0.8


def test_the_last_line_calls_an_unmeasured_time_a_bound():
    totals = {"steps": 9, "seconds": 20, "seconds_alone": 40, "same_batch": True}
    totals |= {"machines": 2, "most_machines": 2, "same_model": True, "is_upper_bound": True}
    assert "(one machine: at most about 40 seconds)" in end_line(totals)


def test_room_is_judged_on_every_gpu_that_the_process_uses():
    pytest.importorskip("torch")
    from gossip_hvd.torch.core.device import cuda

    peaks, free = [30, 0, 14], [70, 0, 30]
    gpus = SimpleNamespace(
        is_initialized=lambda: True,
        device_count=lambda: len(peaks),
        memory_allocated=lambda _: 10,
        max_memory_reserved=lambda device: peaks[device.index],
        memory_reserved=lambda device: peaks[device.index],
        mem_get_info=lambda device: (free[device.index], 100),
    )
    with mock.patch.object(cuda.torch, "cuda", gpus):
        assert [cuda.has_room_for(growth) for growth in (4, 5)] == [True, False]
        free[2] = 5
        assert not cuda.has_room_for(4)
        peaks[:] = [0]
        assert not cuda.has_room_for(1)

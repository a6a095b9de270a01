"""What waits, and for how long: a poll's pause, and Python's collector."""

from __future__ import annotations

import gc
from types import SimpleNamespace

import pytest

from gossip_hvd.engine import progress
from gossip_hvd.engine.progress import drive
from gossip_hvd.failures.waits import Facts


def test_pauses_grow_with_a_wait_and_begin_anew_after_much_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now, used, slept = 0.0, 0.0, []

    def polls():
        nonlocal now, used
        for passed, work in ((0, 0), (0.0016, 0), (0.0064, 1e-4), (9, 0), (0, 2e-3), (0.0016, 0)):
            now, used = now + passed, used + work
            yield Facts("nothing")

    clock = SimpleNamespace(monotonic=lambda: now, thread_time=lambda: used, sleep=slept.append)
    monkeypatch.setattr(progress, "time", clock)
    drive(polls())
    assert slept == pytest.approx([1e-4, 4e-4, 1e-3, 1e-4])


@pytest.mark.parametrize("enabled", [True, False])
def test_the_collector_waits_during_rounds_and_is_left_as_it_was(enabled: bool) -> None:
    def failing():
        yield Facts("nothing")
        raise ZeroDivisionError(f"enabled: {gc.isenabled()}")

    gc.enable() if enabled else gc.disable()
    try:
        with pytest.raises(ZeroDivisionError, match="enabled: False"):
            drive(failing())
        assert gc.isenabled() == enabled
    finally:
        gc.enable()

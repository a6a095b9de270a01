"""The parts of a step have named ranges in a profiler's trace, and none without a profiler."""

from __future__ import annotations

import os
import sys
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from gpu.stand_in import a_card
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd import profiling
from gossip_hvd.adapter import operation_runner
from gossip_hvd.profiling import MIX, PREDICT, REDUCE, ROUND, WAIT

pytestmark = pytest.mark.large_model

NSIGHT = {"NVTX_INJECTION64_PATH": "libToolsInjection64.so"}


def warmed_up(device="cpu", **options):
    """Return a function that takes a step; the steps are predicted by now."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 1)).to(device)
    plain = torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = hvd.DistributedOptimizer(
        plain, model.named_parameters(), method="crossover", **options
    )

    def step():
        optimizer.zero_grad()
        model(torch.ones(2, 8, device=device)).sum().backward()
        optimizer.step()

    for _ in range(6):
        step()
    return step


def steps_with_a_wait(me, step):
    """Each node is late once: it begins its step only when all other ranks wait for it."""
    for late in range(2):
        if me.node == late:
            me.settle()
            step()
        else:
            with at_first_wait(me.settle):
                step()


@contextmanager
def at_first_wait(call):
    """Within it, make this call when an operation of the engine first has to wait."""
    drive, calls = operation_runner.drive, [call]

    def watched(steps):
        for subject in steps:
            if calls:
                calls.pop()()
            yield subject

    with mock.patch.object(operation_runner, "drive", lambda steps: drive(watched(steps))):
        yield
    assert not calls, "nothing has waited"


@on_ranks([Job(2), Job(4, "auto", 2)])
def test_torch_profiler_shows_the_parts_of_a_step(me):
    step = warmed_up(progress="hooks")  # The profiler would not see what a thread predicts.
    with torch.autograd.profiler.profile() as profile:
        steps_with_a_wait(me, step)
    ours = [event for event in profile.function_events if event.name.startswith("gossip_hvd::")]
    names = {name for rank in me.gather([event.name for event in ours]) for name in rank}
    assert names == {REDUCE, PREDICT, ROUND, WAIT, MIX}
    assert {event.cpu_parent.name for event in ours if event.name == WAIT} == {ROUND}
    assert len(ours) < 60, "a range for each poll would fill the trace"


@on_ranks([Job(2)])
def test_no_range_is_made_without_a_profiler(me):
    with mock.patch.object(torch.profiler, "record_function") as record_function:
        warmed_up()
    record_function.assert_not_called()


@on_ranks([Job(2)])
def test_nsight_gets_the_ranges_of_the_gpus_path_by_nvtx(me):
    names = set()

    @contextmanager
    def nvtx_range(name):
        names.add(name)
        yield

    with (
        a_card() as device,
        mock.patch.object(profiling, "_profiler"),
        mock.patch.dict(os.environ, NSIGHT),
        mock.patch.object(torch.version, "cuda", torch.version.cuda or "13.0"),
        mock.patch.object(torch.cuda.nvtx, "range", nvtx_range),
    ):
        steps_with_a_wait(me, warmed_up(device))
    assert set().union(*me.gather(names)) >= {PREDICT, ROUND, WAIT, MIX}


def test_without_pytorch_nsight_gets_ranges_from_the_package_nvtx(monkeypatch):
    nvtx = SimpleNamespace(annotate=object(), __spec__=ModuleSpec("nvtx", None))
    monkeypatch.setitem(sys.modules, "nvtx", nvtx)
    assert not profiling.default_profiler().is_recording()
    with mock.patch.dict(os.environ, NSIGHT):
        found = profiling.default_profiler()
    assert found.is_recording()
    assert found.open_range is nvtx.annotate

"""After SIGTERM every kind of loop stops between two iterations, and resumes to the bit."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

import horovod.torch as horovod
import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from torch import nn

import gossip_hvd.torch as hvd
from gossip_hvd.job import session

pytestmark = pytest.mark.large_model

ITERATIONS = 6
SCALES = hasattr(torch.amp, "GradScaler")
"""Before PyTorch 2.3 there is no loss scaler for the CPU."""


class Program:
    """Two models with an optimizer each, and all that a loop keeps beside them."""

    def __init__(self, uses="ab", **options):
        torch.manual_seed(0)
        self.a, self.b, self.ema = nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 4)
        self.models = {"a": self.a, "b": self.b, "ema": self.ema}
        self.optimizers = {
            name: hvd.DistributedOptimizer(
                torch.optim.Adam(self.models[name].parameters(), 0.05),
                self.models[name].named_parameters(name),
                **options,
            )
            for name in uses
        }
        self.first, self.second = self.optimizers["a"], self.optimizers.get("b")
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.first, 0.9)
        self.first._opt_called = self.first._step_count = 1  # A skipped first step is no mistake.
        self.scaler = (
            torch.amp.GradScaler("cpu", init_scale=64.0, growth_interval=2)
            if SCALES
            else torch.cuda.amp.GradScaler(enabled=False)
        )
        self.done, self.total = 0, ITERATIONS
        torch.manual_seed(1 + hvd.rank())

    def loss(self):
        """It draws its batch from the global generator, and reaches both models."""
        return (self.b(self.a(torch.randn(3, 4))) - 1).square().mean()

    def finish(self):
        self.schedule.step()
        with torch.no_grad():
            self.ema.weight.lerp_(self.a.weight, 0.1)
        self.done += 1

    def save(self, folder):
        extra = self.done, self.schedule.state_dict(), self.scaler.state_dict()
        hvd.save_checkpoint(folder, model=self.models, optimizer=self.optimizers, extra=extra)

    def restore(self, folder):
        found = hvd.restore(folder, model=self.models, optimizer=self.optimizers)
        self.done, schedule, scaler = found.extra
        self.schedule.load_state_dict(schedule)
        self.scaler.load_state_dict(scaler)

    def values(self):
        for optimizer in self.optimizers.values():
            optimizer.gossip.drain()
        return torch.cat(
            [p.detach().flatten() for m in self.models.values() for p in m.parameters()]
        )


def one_backward(p):
    while p.done < p.total:
        p.a.zero_grad()
        p.b.zero_grad()
        p.loss().backward()
        for optimizer in p.optimizers.values():
            optimizer.step()
        p.finish()


def cleared_at_the_end(p):
    for _ in range(p.done, p.total):
        p.loss().backward()
        p.first.step()
        p.first.zero_grad()
        p.finish()


def gan(p):
    """Each backward also leaves gradients, which are thrown away, in the other model."""
    for _ in range(p.done, p.total):
        for _ in range(2):
            p.second.zero_grad()
            p.loss().backward()
            p.second.step()
        p.first.zero_grad()
        p.loss().backward()
        p.first.step()
        p.finish()


def in_turns(p):
    for _ in range(p.done, p.total):
        for name, optimizer in p.optimizers.items():
            optimizer.zero_grad()
            p.models[name](torch.randn(3, 4)).square().mean().backward()
            optimizer.step()
        p.finish()


def micro_batches(p):
    for _ in range(p.done, p.total):
        p.first.zero_grad()
        for _ in range(2):
            p.loss().backward()
        p.first.step()
        p.finish()


def every_second(p):
    while p.done < p.total:
        p.loss().backward()
        if p.done % 2:
            p.first.step()
            p.first.zero_grad()
        p.finish()


def scaled(p):
    """The scaler skips the second step on the first node only, and the fourth on all."""
    for i in range(p.done, p.total):
        p.first.zero_grad()
        overflows = (i == 1 and hvd.node() == 0) or i == 3
        p.scaler.scale(p.loss() * (torch.inf if overflows else 1)).backward()
        p.scaler.step(p.first)
        p.scaler.update()
        p.finish()


def line_search(p):
    """As L-BFGS: the step has a loop of its own around its closure."""

    def closure():
        for _ in range(20):
            p.a.zero_grad()
            p.loss().backward()

    for _ in range(p.done, p.total):
        p.first.step(closure)
        p.finish()


def backward_elsewhere(p):
    """As on a GPU."""
    with ThreadPoolExecutor(1) as device:
        for i in range(p.done, p.total):
            p.a.zero_grad()
            device.submit(p.loss().backward).result()
            if i != 1 or hvd.node():
                p.first.step()
            p.finish()


def in_a_thread(p):
    with ThreadPoolExecutor(1) as worker:
        worker.submit(cleared_at_the_end, p).result()


def marked(p):
    """As PPO: the inner loop looks like a training loop."""
    for _ in range(p.done, p.total):
        batch = torch.randn(3, 4)
        for _ in range(2):
            p.first.zero_grad()
            p.a(batch).square().mean().backward()
            p.first.step()
        p.finish()
        hvd.end_of_iteration()


ONE, PASSES = {"uses": "a"}, {"uses": "a", "backward_passes_per_step": 2}
LOOPS = [
    # the loop, its options, and for agreed reductions the iterations that are done at the stop
    (one_backward, {}, {3: 2, 4: 2}),
    (one_backward, {"recipe": "accurate"}, {3: 2}),
    (cleared_at_the_end, {**ONE, "timing": "awc"}, {2: 2}),
    (gan, {}, {1: 1, 8: 2, 11: 3}),
    (in_turns, {}, {1: 1, 4: 3}),
    (micro_batches, ONE, {3: 2, 4: 2}),
    (micro_batches, PASSES, {2: 2}),
    (every_second, ONE, {3: 4}),
    (every_second, PASSES, {2: 4}),
    (scaled, ONE, {2: 2, 4: 5}),
    (scaled, {**ONE, "timing": "awc"}, {2: 2}),
    (backward_elsewhere, ONE, {2: 2}),
    (in_a_thread, ONE, {2: 2}),
    (marked, ONE, {3: 2}),
    (line_search, ONE, {1: 1}),
]


@contextmanager
def terminated(me, callback=None, at=None):
    """A job that exits with 143, once ``at`` reductions are agreed; gives its warnings."""
    tracing = sys.gettrace()
    hvd.init(node_size=me.job.node_size, horovod_scope=me.job.scope)
    hvd.on_terminate(callback)
    if at is not None:
        session.current().terminator.hear(0, {"kind": "until", "step": at})
    with (
        mock.patch("gossip_hvd.failures.sigterm.messages") as said,
        pytest.raises(SystemExit, match="143"),
    ):
        yield said.warn
    hvd.shutdown()
    assert sys.gettrace() is tracing


def assert_resumes(me, loop, options, folder, total=ITERATIONS):
    hvd.init(node_size=me.job.node_size, horovod_scope=me.job.scope)
    results = []
    for resumes in (False, True):
        program = Program(**options)
        program.total = total
        if resumes:
            program.restore(folder)
        loop(program)
        results.append(program.values())
    hvd.shutdown()
    assert torch.equal(*results), (loop.__name__, options, (results[0] - results[1]).abs().max())


@contextmanager
def shared_folder(me):
    folder = me.gather(None if me.rank else tempfile.mkdtemp())[0]
    yield folder
    me.settle()
    shutil.rmtree(folder, ignore_errors=True)


@pytest.mark.release
@pytest.mark.slow
@on_ranks([Job(2), Job(3, "auto", 2)], bare=True)
def test_loops_stop_between_iterations_and_resume_to_the_bit(me: Rank) -> None:
    programs = []
    for loop, options, stops in LOOPS if me.size == 2 else LOOPS[3::3]:
        for at, done in stops.items() if SCALES or loop is not scaled else ():
            with shared_folder(me) as folder:
                with terminated(me, lambda: programs[-1].save(folder), at) as warn:
                    programs.append(Program(**options))
                    loop(programs[-1])
                assert (programs.pop().done, warn.call_count) == (done, 0), (loop.__name__, at)
                assert_resumes(me, loop, options, folder)


@pytest.mark.extended
@pytest.mark.slow
@on_ranks([Job(2)], bare=True)
def test_a_real_signal_during_a_forward_pass(me: Rank) -> None:
    def forward(*_):
        if me.rank == 1 and program.done == 1:
            os.kill(os.getpid(), signal.SIGTERM)
        threading.Event().wait(0.05)

    with shared_folder(me) as folder:
        with terminated(me, lambda: program.save(folder)):
            program = Program()
            program.total = 10**6
            program.a.register_forward_hook(forward)
            gan(program)
        assert len(set(me.gather(program.done))) == 1
        assert_resumes(me, gan, {}, folder, program.done + 2)


@pytest.mark.slow
@on_ranks([Job(2), Job(3, "auto", 2)], bare=True)
def test_a_rank_that_is_out_of_data_saves_too(me: Rank) -> None:
    def save():
        program.save(folder)
        if me.rank != 1 and session.current().scope == "world":
            horovod.join()  # Later tests start Horovod again in these processes.

    with shared_folder(me) as folder:
        with terminated(me, save, 4):
            program = Program("a")
            program.total = 2 if me.rank == 1 else 10
            cleared_at_the_end(program)
            hvd.join()
        assert program.done == (2 if me.rank == 1 else 4)
        assert os.listdir(folder)


def one_step(p):
    p.first.zero_grad()
    p.a(torch.ones(4)).sum().backward()
    p.first.step()
    p.done += 1


def without_a_loop(p):
    list(map(one_step, [p] * 100))


def with_an_idle_optimizer(p):
    for _ in range(100):
        one_step(p)


def one_or_the_other(p):
    for i in range(100):
        name = "ab"[i % 2]
        p.optimizers[name].zero_grad()
        p.models[name](torch.ones(4)).sum().backward()
        p.optimizers[name].step()


@pytest.mark.extended
@pytest.mark.slow
@on_ranks([Job(2)], bare=True)
def test_a_loop_without_clear_iterations_still_saves_and_is_warned(me: Rank) -> None:
    for loop, words in (
        (without_a_loop, "no Python loop"),
        (with_an_idle_optimizer, "has not stepped"),
        (one_or_the_other, "without a pass"),
    ):
        save = mock.Mock()
        with terminated(me, save, 1) as warn:
            loop(Program())
        assert save.call_count == 1
        assert [words in call.args[1] for call in warn.call_args_list] == [True] * (me.rank == 0)

"""``recipe="sparse"`` under PyTorch on real ranks: it learns, resumes exactly, and merges."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from test_torch_sharded import NODES, a_folder, fsdp2, fully
from test_torch_sharded import Run as Sharded
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.tools.report.report import Report
from gossip_hvd.tools.report.run import read_run

JOBS = [Job(2, "node"), Job(3, "node"), Job(3, "world", 2), Job(4, sites="0,2;1;3")]


class Run:
    """A small regression with tensors of odd shapes, accumulation, clipping and autocast."""

    def __init__(self, me: Rank, seed: int = 0, **options: Any) -> None:
        torch.manual_seed(seed)
        self.me, self.model = (
            me,
            torch.nn.Sequential(
                torch.nn.Conv1d(1, 7, 3),
                torch.nn.Flatten(),
                torch.nn.Linear(77, 251),
                torch.nn.Tanh(),
                torch.nn.Linear(251, 1),
            ),
        )
        self.optimizer = hvd.DistributedOptimizer(
            torch.optim.AdamW(self.model.parameters(), 1e-3),
            named_parameters=self.model.named_parameters(),
            backward_passes_per_step=2,
            recipe="sparse",
            **options,
        )

    def loss(self, seed: int) -> torch.Tensor:
        x = torch.randn(32, 1, 13, generator=torch.Generator().manual_seed(seed))
        with torch.autocast("cpu", torch.bfloat16):
            y = self.model(x)
        return (y.float() - x.sum(2) / 4).square().mean()

    def train(self, steps: range) -> Run:
        for step in steps:
            self.optimizer.zero_grad()
            for half in range(2):
                self.loss(100 * step + 2 * self.me.rank + half + 1).backward()
            self.optimizer.synchronize()
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            with self.optimizer.skip_synchronize():
                self.optimizer.step()
        return self

    def weights(self) -> torch.Tensor:
        return torch.nn.utils.parameters_to_vector(self.model.parameters()).detach()

    def sent(self) -> int:
        return self.optimizer.gossip.bytes_sent


@pytest.mark.extended
@pytest.mark.release(except_rows="3x1-node")
@on_ranks(JOBS)
def test_it_learns_in_few_bytes_and_merges_without_any(me: Rank) -> None:
    run = Run(me, seed=me.rank)
    hvd.broadcast_parameters(run.model.state_dict(), root_rank=0)
    before = run.loss(0).item()
    run.train(range(40)).optimizer.gossip.drain()
    sent = run.sent()
    hvd.average_parameters(run.model)
    assert all(torch.equal(run.weights(), other) for other in me.gather(run.weights()))
    assert run.loss(0).item() < before / 2
    if len(me.nodes) == me.size:
        assert run.sent() - sent < 100
        allreduce = 40 * 2 * (me.size - 1) * 4 * run.weights().numel()
        assert 200 < allreduce / sum(me.gather(sent)) < 260


@pytest.mark.extended
@on_ranks(JOBS[:3])
def test_a_resume_is_exact(me: Rank) -> None:
    run = Run(me, compression_ratio=100).train(range(4))
    with a_folder(me) as folder:
        hvd.save_checkpoint(folder, model=run.model, optimizer=run.optimizer)
        run.train(range(4, 9)).optimizer.gossip.drain()
        again = Run(me, seed=1, compression_ratio=100)
        hvd.restore(folder, model=again.model, optimizer=again.optimizer)
    again.train(range(4, 9)).optimizer.gossip.drain()
    assert torch.equal(run.weights(), again.weights())


@pytest.mark.extended(except_rows="3x1-node")
@on_ranks(JOBS[:2])
def test_all_ranks_choose_one_ratio_and_may_ask_for_the_exact_mean(me: Rank) -> None:
    run = Run(me, compression_ratio="auto").train(range(10))
    state = run.optimizer.gossip.state_dict(drain=True)["state"]
    assert me.gather(state) == [state] * me.size
    mean = torch.stack(me.gather(run.weights())).mean(0)
    run.optimizer.gossip.average_parameters(exact=True)
    torch.testing.assert_close(run.weights(), mean)


@pytest.mark.extended(except_rows="3x1-node")
@on_ranks(JOBS[1:3])
def test_skipped_steps_and_different_starts_leave_one_shared_model(me: Rank) -> None:
    run = Run(me, seed=me.node)
    for step in range(8):
        if step == 3 + me.node:  # As a loss scaler does after an overflow.
            for half in range(2):
                run.loss(half).backward()
            run.optimizer.synchronize()
        else:
            run.train(range(step, step + 1))
    hvd.average_parameters(run.model)
    assert all(torch.equal(run.weights(), other) for other in me.gather(run.weights()))


class Noisy:
    """One matrix, whose gradient is noise of this node and does not depend on the weights."""

    def __init__(self, me: Rank, **adamw: Any) -> None:
        torch.manual_seed(0)
        self.me, self.model = me, torch.nn.Linear(128, 160, bias=False, dtype=torch.float64)
        self.weight, self.used = self.model.weight, torch.ones(160, 1)
        plain = torch.optim.AdamW([self.weight], **{"lr": 1e-3, "weight_decay": 0, **adamw})
        self.optimizer = hvd.DistributedOptimizer(plain, recipe="sparse", timing="blocking")

    def backward(self, step: int) -> None:
        self.optimizer.zero_grad()
        draws = torch.Generator().manual_seed(100 * step + self.me.node)
        (self.weight * self.used * torch.randn(160, 128, generator=draws)).sum().backward()

    def train(self, steps: range, after_step: Any = lambda run: None) -> Noisy:
        for step in steps:
            self.backward(step)
            self.optimizer.step()
            with torch.no_grad():
                after_step(self)
        return self

    def merge(self) -> None:
        hvd.average_parameters(self.model)


@pytest.mark.extended
@on_ranks(JOBS[:3])
def test_merges_and_closures_do_not_change_training(me: Rank) -> None:
    with warned(me):
        plain, merged, closed = Noisy(me).train(range(12)), Noisy(me), Noisy(me)
        merged.train(range(11), Noisy.merge).train(range(11, 12))
    assert plain.optimizer.gossip.method.momentum == 0.9
    torch.testing.assert_close(merged.weight, plain.weight, rtol=0, atol=1e-12)
    for step in range(12):
        before, seen = closed.weight.detach().clone(), []

        def closure(step: int = step, seen: list[Any] = seen) -> None:
            seen.append(closed.weight.detach().clone())
            closed.backward(step)

        closed.optimizer.step(closure)
        assert torch.equal(seen[0], before), "the gradient is taken with the lead"
    assert torch.equal(closed.weight, plain.weight)


@on_ranks(JOBS[:1])
def test_the_lead_multiplies_no_edit_of_a_step_hook_and_heeds_cycled_momentum(me: Rank) -> None:
    weight, steps = torch.nn.Parameter(torch.ones(2, 4096)), []
    optimizer = torch.optim.AdamW([weight])
    optimizer.register_step_post_hook(lambda *_: weight.data[0].mul_(len(steps) < 20))
    torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-3, 100)
    hvd.DistributedOptimizer(optimizer, recipe="sparse")
    assert optimizer.gossip.method.momentum == 0.85
    for step in range(24):
        optimizer.zero_grad()
        weight.sum().backward()
        optimizer.step()
        steps.append(step)
        assert weight.abs().max() < 1.01
    optimizer.gossip.drain()


@on_ranks(JOBS[:1])
def test_weights_that_are_loaded_after_a_failed_step_are_no_move_of_the_optimizer(me: Rank) -> None:
    run = Noisy(me).train(range(8))
    run.backward(8)
    hook = run.optimizer.register_step_pre_hook(lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        run.optimizer.step()
    hook.remove()
    torch.nn.init.constant_(run.weight, 5)
    run.train(range(9, 12)).merge()
    assert (run.weight - 5).abs().max() < 0.1


@pytest.mark.extended
@pytest.mark.release(except_rows="2x1-node")
@on_ranks(JOBS[:1] + JOBS[2:3])
def test_a_merged_model_that_breaks_what_the_replicas_keep_is_named(me: Rank) -> None:
    def clamp(run: Noisy) -> None:
        run.weight.clamp_(-0.03, 0.03)

    def write_back(run: Noisy) -> None:
        run.weight[:80] = torch.linspace(-0.1, 0.1, 80 * 128).view(80, 128)

    for keep, words in ((clamp, "beyond"), (write_back, "writes back")):
        with warned(me, words, "after_mixing"), torch.no_grad():
            keep(run := Noisy(me))
            with torch.enable_grad():
                run.train(range(40), keep).merge()
        with warned(me):
            run = Noisy(me)
            run.optimizer.gossip.after_mixing(lambda run=run, keep=keep: keep(run))
            with torch.no_grad():
                keep(run)
            run.train(range(40)).merge()
    run = Noisy(me, lr=1e-2, weight_decay=0.1)
    run.used[::2] = 0
    with warned(me, "weight decay"):
        run.train(range(30)).merge()


@pytest.mark.extended
@on_ranks(JOBS[:1])
def test_nodes_with_data_of_their_own_are_named(me: Rank) -> None:
    torch.manual_seed(0)
    model = torch.nn.ParameterList(torch.randn(8, 8) for _ in range(4))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.01), recipe="sparse")
    torch.manual_seed(1 + me.rank)
    own = torch.randn(4, 8, 8)
    with warned(me, "non-IID", 'method="auto"'):
        for _ in range(130):
            optimizer.zero_grad()
            (torch.stack([*model]) * (own + torch.randn(4, 8, 8))).sum().backward()
            optimizer.step()
        optimizer.gossip.drain()


@on_ranks(JOBS[2:3])
def test_the_report_reads_an_observed_run(me: Rank) -> None:
    with a_folder(me) as folder:
        run, observation = Run(me), hvd.observe(folder, every=2)
        hvd.average_parameters(run.train(range(6)).model)
        run.train(range(6, 8)).optimizer.gossip.drain()
        observation.close()
        me.gather(None)
        report = Report(read_run(Path(folder)))
        assert ("Sparse" in report.method, report.steps) == (True, 8)
        assert [*report.sentences()]
        assert [*report.time_charts, *report.segment_charts, *report.pair_charts]


@pytest.mark.extended
@fsdp2
@on_ranks(NODES)
def test_sharded_nodes_learn_one_model(me: Rank) -> None:
    run = Sharded(fully, recipe="sparse")
    first = run.weights()
    run.train(8)
    hvd.average_parameters(run.model)
    last = run.weights()
    assert not torch.equal(first, last)
    assert all(torch.equal(last, other) for other in me.gather(last))
    assert 0 < sum(me.gather(run.gossip.bytes_sent)) < 2 * 8 * 4 * len(last) / 200

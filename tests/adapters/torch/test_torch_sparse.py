"""``recipe="sparse"`` under PyTorch on real ranks: it learns, resumes exactly, and merges."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from rank import Rank
from ranks import Job, on_ranks
from test_torch_sharded import NODES, a_folder, fsdp2, fully
from test_torch_sharded import Run as Sharded

import gossip_hvd.torch as hvd
from gossip_hvd.analysis.report.report import Report
from gossip_hvd.analysis.report.run import read_run

JOBS = [Job(2), Job(3), Job(3, "world", 2), Job(4, sites="0,2;1;3")]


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


@on_ranks(JOBS[:2])
def test_all_ranks_choose_one_ratio_and_may_ask_for_the_exact_mean(me: Rank) -> None:
    run = Run(me, compression_ratio="auto").train(range(10))
    state = run.optimizer.gossip.state_dict(drain=True)["state"]
    assert me.gather(state) == [{**state, "trials": 0}] * me.size
    mean = torch.stack(me.gather(run.weights())).mean(0)
    run.optimizer.gossip.average_parameters(exact=True)
    torch.testing.assert_close(run.weights(), mean)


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

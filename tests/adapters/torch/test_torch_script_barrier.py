"""A PyTorch script that waits for all ranks in every step is told the line."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import torch
from academic import mlp, sgd
from late_calls import STEPS, late_calls, line_with
from rank import Rank
from ranks import Job, on_ranks
from warned import warned

import gossip_hvd.torch as hvd
from gossip_hvd.collectives.script_calls import ScriptCalls
from gossip_hvd.job import session
from gossip_hvd.torch import ddp


def train(me: Rank, log, **options) -> None:
    model = mlp()
    with late_calls(me) as compute:
        optimizer = hvd.DistributedOptimizer(sgd(model), **{"method": "crossover"} | options)
        for step in range(STEPS):
            compute(step)
            optimizer.zero_grad()
            loss = model(torch.ones(4, 5, dtype=torch.float64)).square().mean()
            log(step, loss)
            loss.backward()
            optimizer.step()
    hvd.average_parameters(model)


@on_ranks([Job(2)])
def test_a_loss_that_is_averaged_in_every_step_is_named(me: Rank) -> None:
    def log(step, loss):
        hvd.allreduce(loss.detach(), name="loss")  # every step

    def now_and_then(step, loss):
        sums.append(loss.detach())
        if step % 10 == 9:
            hvd.allreduce(sum(sums[-10:]), name="loss")

    sums = []
    with warned(me):
        train(me, now_and_then, timing="delayed")
        train(me, log, method="allreduce")
    with warned(me, line_with(__file__, "every step"), "(allreduce). That takes 40%", "'delayed'"):
        train(me, log)
        train(me, log, timing="delayed")  # It is said once in a job.


@contextmanager
def first_rank_waiting(me: Rank) -> Iterator[None]:
    """Hold the other ranks back until rank 0 times a call; a finished call would be no wait."""
    is_timing, deadline = me.new_path(), time.monotonic() + 10

    def clock() -> float:
        is_timing.touch()
        return time.monotonic()

    while me.rank and not is_timing.exists() and time.monotonic() < deadline:
        time.sleep(0.005)
    with mock.patch.object(session.current().service(ScriptCalls), "clock", clock):
        yield


@on_ranks([Job(2, "node"), Job(2, "world")])
def test_every_operation_over_all_ranks_is_counted_at_its_line(me: Rank) -> None:
    one, totals = torch.ones(2), session.current().service(ScriptCalls).totals
    calls = {
        "allreduce": lambda: hvd.allreduce(torch.ones(2, requires_grad=True)),
        "allreduce_": lambda: hvd.allreduce_(one),
        "grouped_allreduce": lambda: hvd.grouped_allreduce([one]),
        "allgather": lambda: hvd.allgather(one),
        "broadcast": lambda: hvd.broadcast(one, 0),
        "alltoall": lambda: hvd.alltoall(one),
        "reducescatter": lambda: hvd.reducescatter(one),
        "synchronize": lambda: hvd.synchronize(hvd.allreduce_async(one)),
        "barrier": lambda: hvd.barrier(),
        "allgather_object": lambda: hvd.allgather_object(1),
        "broadcast_object": lambda: hvd.broadcast_object(1),
        "all_reduce": lambda: ddp.all_reduce(1.0),
    }
    more = [("barrier", lambda: ddp.barrier()), ("broadcast", lambda: ddp.broadcast(1))]
    for name, call in [*calls.items(), *more]:
        totals.clear()
        with first_rank_waiting(me):
            call()
        line = f"{__file__}:{call.__code__.co_firstlineno} ({name})"
        assert [*totals] == [line] or (me.rank and not totals), name


@on_ranks([Job(2)])
def test_the_librarys_own_operations_and_those_of_some_ranks_are_not_counted(me: Rank) -> None:
    hvd.broadcast_parameters(mlp().state_dict(), 0)
    hvd.SyncBatchNorm(3)(torch.randn(4, 3, requires_grad=True)).sum().backward()
    alone = [hvd.add_process_set([rank]) for rank in range(2)][me.rank]
    hvd.allreduce(torch.ones(2), process_set=alone)
    assert not session.current().service(ScriptCalls).totals

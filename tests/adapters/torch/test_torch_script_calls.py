"""The operations over all ranks that a PyTorch script begins itself are counted."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

import torch
from academic import mlp
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd.collectives import script_calls
from gossip_hvd.collectives.script_calls import ScriptCalls
from gossip_hvd.job import session
from gossip_hvd.torch import ddp


@contextmanager
def first_rank_waiting(me: Rank) -> Iterator[None]:
    """Hold the other ranks back until rank 0 counts a call; a finished call would be no wait."""
    is_counting, deadline, stack = me.new_path(), time.monotonic() + 10, script_calls._stack

    def stack_and_tell():
        is_counting.touch()
        return stack()

    while me.rank and not is_counting.exists() and time.monotonic() < deadline:
        time.sleep(0.005)
    with mock.patch.object(script_calls, "_stack", stack_and_tell):
        yield


@on_ranks([Job(2, "node"), Job(2, "world")])
def test_every_operation_over_all_ranks_is_counted(me: Rank) -> None:
    one, counted = torch.ones(2), session.current().service(ScriptCalls)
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
        before = counted.begun
        with first_rank_waiting(me):
            call()
        assert me.rank or counted.begun > before, name


@on_ranks([Job(2)])
def test_the_librarys_own_operations_and_those_of_some_ranks_are_not_counted(me: Rank) -> None:
    before = session.current().service(ScriptCalls).begun
    hvd.broadcast_parameters(mlp().state_dict(), 0)
    hvd.SyncBatchNorm(3)(torch.randn(4, 3, requires_grad=True)).sum().backward()
    alone = [hvd.add_process_set([rank]) for rank in range(2)][me.rank]
    hvd.allreduce(torch.ones(2), process_set=alone)
    assert session.current().service(ScriptCalls).begun == before

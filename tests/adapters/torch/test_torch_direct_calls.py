"""Calls of Horovod by its own name are named where they see one node, and only there."""

from __future__ import annotations

import logging
import re
from contextlib import contextmanager
from unittest.mock import patch

import horovod.torch as horovod
import pytest
import torch
from horovod.torch import allreduce, size  # bound before init
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import direct_calls, scope, session


@contextmanager
def named(me: Rank, *names: str):
    """Rank 0 warns of exactly these calls, each once, and points at this file."""
    with patch.object(logging.getLogger("gossip_hvd"), "warning") as warning:
        yield
    lines = [call.args[0] % call.args[1:] for call in warning.call_args_list]
    found = [re.search(r"(\w+)\.py:\d+ calls Horovod's own (\w+)", line) for line in lines]
    wanted = [("test_torch_direct_calls", name) for name in names]
    assert [one.groups() for one in found if one] == ([] if me.rank else wanted), lines


def train(wrap) -> None:
    model = torch.nn.Linear(2, 1)
    optimizer = wrap(torch.optim.SGD(model.parameters(), 0.1), model.named_parameters())
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()


@on_ranks([Job(2, "node"), Job(3, "node", 2)])
def test_each_call_is_named_once(me: Rank) -> None:
    ours, one = len(me.nodes[me.node]), torch.ones(1)
    with named(me, "allreduce", "size"):
        for _ in range(2):
            assert allreduce(one, op=horovod.Sum) == size() == ours
    calls = {
        "allgather": lambda: horovod.allgather(one),
        "allgather_object": lambda: horovod.allgather_object(1),
        "broadcast_object": lambda: horovod.broadcast_object(1),
        "broadcast_parameters": lambda: horovod.broadcast_parameters({"one": one}, 0),
        "barrier": horovod.barrier,
        "rank": horovod.rank,
        "local_rank": horovod.local_rank,  # These nodes share a machine.
        "join": horovod.join,
        "ElasticSampler": lambda: horovod.elastic.ElasticSampler(range(4)),
        "DistributedOptimizer": lambda: train(horovod.DistributedOptimizer),
    }
    for name, call in calls.items():
        with named(me, name):
            call()


@on_ranks([Job(3, "node", 2)])
def test_our_calls_and_those_for_the_node_reach_no_hook(me: Rank) -> None:
    node = hvd.node_process_set()
    with patch.object(direct_calls._Watcher, "_notice") as notice:
        train(hvd.DistributedOptimizer)
        assert hvd.allreduce(torch.ones(1), op=hvd.Sum) == 3
        if me.node == 0:
            assert hvd.allreduce(torch.ones(1), op=hvd.Sum, process_set=node) == 2
            assert allreduce(torch.ones(1), op=horovod.Sum, process_set=node) == 2
    assert not notice.called
    with named(me):
        if me.node == 0:
            assert horovod.broadcast_object(me.rank, 1, process_set=node) == 1


@on_ranks([Job(2), Job(2, "node", 2)])
def test_a_horovod_of_all_ranks_is_not_named(me: Rank) -> None:
    with named(me):
        assert allreduce(torch.ones(1), op=horovod.Sum) == size() == 2


@on_ranks([Job(2)], bare=True)
def test_shutdown_leaves_horovod_as_it_was(me: Rank) -> None:
    library = horovod.mpi_ops._basics.MPI_LIB_CTYPES
    before = library.horovod_size
    hvd.init(node_size=1, horovod_scope="node")
    hvd.shutdown()
    assert type(horovod.global_process_set) is horovod.ProcessSet
    assert library.horovod_size is before


@on_ranks([Job(2)], bare=True)
def test_distant_nodes_get_a_horovod_each_and_its_own_calls_are_refused(me: Rank) -> None:
    with patch.object(scope, "FAR", 0.0):
        hvd.init(node_size=1)
    assert session.current().scope == "node"
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum) == 2
    for call in (size, lambda: allreduce(torch.ones(1))):
        with pytest.raises(ConfigError, match=r"only the 1 of 2 ranks.*horovod_scope='world'"):
            call()

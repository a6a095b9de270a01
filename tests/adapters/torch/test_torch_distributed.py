"""``torch.distributed`` over the job's own operations."""

from __future__ import annotations

import sys
import tempfile
from unittest import mock

import pytest
import torch
from rank import Rank
from ranks import Job, on_ranks
from torch import distributed as dist

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.distributed import init_process_group

JOBS = [Job(2), Job(3, "world", 2)]


@on_ranks(JOBS)
def test_reductions_and_broadcasts(me: Rank) -> None:
    hook, size, last = sys.excepthook, hvd.size(), hvd.size() - 1
    init_process_group()
    assert sys.excepthook is hook
    assert (dist.get_rank(), dist.get_world_size()) == (me.rank, size)
    every = torch.arange(1.0, size + 1)
    for op, right in (("SUM", "sum"), ("AVG", "mean"), ("MIN", "min"), ("PRODUCT", "prod")):
        value = every[me.rank].clone()
        dist.all_reduce(value, getattr(dist.ReduceOp, op), async_op=True).wait()
        assert value == getattr(every, right)()
    with torch.inference_mode():
        flag = torch.tensor([me.rank == 0, False])
    dist.all_reduce(flag, dist.ReduceOp.MAX)
    assert flag.tolist() == [True, False]
    value = every[me.rank].clone()
    dist.reduce(value, last)
    assert value == (every.sum() if me.rank == last else every[me.rank])
    strided = torch.nn.Parameter(torch.full((2, 3), me.rank, dtype=torch.bfloat16).T)
    dist.broadcast(strided, last)
    assert (strided == last).all()
    dist.reduce_scatter(value, list(every))
    assert value == size * every[me.rank]
    dist.barrier()
    with pytest.raises(ConfigError, match="no reductions other than"):
        dist.all_reduce(value, dist.ReduceOp.BXOR)
    with pytest.raises(ConfigError, match="no send and recv"):
        dist.send(value, (me.rank + 1) % size)


@pytest.mark.filterwarnings("ignore:.*all_gather_into_tensor")
@on_ranks(JOBS)
def test_gathering_and_scattering(me: Rank) -> None:
    init_process_group()
    size = hvd.size()
    ranks, found = list(range(size)), [None] * size
    dist.all_gather_object(found, "x" * me.rank)
    assert found == ["x" * rank for rank in ranks]
    dist.gather_object(me.rank, found if me.rank == 1 else None, dst=1)
    assert (found == ranks) == (me.rank == 1)
    dist.scatter_object_list(found, ranks if me.rank == 1 else [None] * size, src=1)
    assert found[0] == me.rank
    rows = torch.empty(2 * size, dtype=torch.int64)
    gather = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)
    gather(rows, torch.tensor([me.rank, -1]))
    assert rows.tolist() == [n for rank in ranks for n in (rank, -1)]
    received = torch.empty(size, dtype=torch.int64)
    dist.all_to_all_single(received, 10 * me.rank + torch.arange(size))
    assert received.tolist() == [10 * rank + me.rank for rank in ranks]
    parts = [torch.empty(rank + 1) for rank in ranks]
    dist.all_to_all(parts, [torch.full((me.rank + 1,), float(rank)) for rank in ranks])
    assert [part.tolist() for part in parts] == [[me.rank] * (rank + 1) for rank in ranks]


@on_ranks([Job(3, "node", 2)])
def test_a_subgroup_works_or_is_refused_by_name(me: Rank) -> None:
    init_process_group()
    for _ in range(2):
        try:
            group = dist.new_group([1, 2])
        except ConfigError as error:  # Older versions do not ask the default group.
            assert f"no subgroups with PyTorch {torch.__version__}" in str(error)
            assert torch.__version__ < "2.13"
            return
        if me.rank:
            total, root = torch.tensor(me.rank), torch.tensor(me.rank)
            dist.all_reduce(total, group=group)
            dist.broadcast(root, 2, group=group)
            dist.barrier(group)
            assert (total, root, dist.get_rank(group)) == (3, 2, me.rank - 1)


@on_ranks([Job(2)])
def test_a_group_of_the_program_replaces_ours_and_is_checked(me: Rank) -> None:
    init_process_group()
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.dict("os.environ", GLOO_SOCKET_IFNAME="lo"),
        mock.patch("sys.excepthook"),  # PyTorch replaces it.
    ):
        store = f"file://{me.gather(folder)[0]}/store"
        dist.init_process_group("gloo", store, rank=me.rank, world_size=2)
        init_process_group()
        assert dist.get_backend() == "gloo"
        dist.barrier()
        dist.destroy_process_group()
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        with pytest.raises(ConfigError, match=f"rank 0 of 1, and the job as rank {me.rank} of 2"):
            init_process_group()
        dist.destroy_process_group()
        me.settle()


@on_ranks([Job(2)])
def test_shutdown_destroys_the_group(me: Rank) -> None:
    init_process_group()
    hvd.shutdown()
    assert not dist.is_initialized()
    hvd.init(node_size=1)

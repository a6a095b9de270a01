"""``torch.distributed`` in an MPI job: the real backend, and that of fault-tolerant jobs."""

from __future__ import annotations

import os
import socket
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from installed import has, needs
from rank import Rank
from ranks import Job, on_ranks
from torch import distributed as dist

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import rendezvous, session
from gossip_hvd.torch.core.device import cuda
from gossip_hvd.torch.core.groups import default_group
from gossip_hvd.torch.distributed import init_process_group

JOBS = [Job(2, "node"), Job(3, "world", 2)]


@contextmanager
def over_mpi() -> Iterator[None]:
    """The group of fault-tolerant jobs, which a job also gets if its hosts cannot connect."""
    default_group._destroy()
    with mock.patch.object(default_group, "find_route", return_value=None):
        init_process_group()
    assert dist.get_backend() == "gossip_hvd"
    try:
        yield
    finally:
        dist.destroy_process_group()


@on_ranks(JOBS)
def test_the_group_is_gloo_and_the_variables_are_torchruns(me: Rank) -> None:
    names = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
    hook = sys.excepthook
    init_process_group()
    assert [int(os.environ[name]) for name in names] == [me.rank, me.rank, me.size, me.size]
    assert sys.excepthook is hook
    assert (dist.get_backend(), dist.get_rank()) == ("gloo", me.rank)
    assert os.environ["MASTER_ADDR"] == "127.0.0.1"
    value = torch.tensor([me.rank])
    if me.rank < 2:
        (dist.recv if me.rank else dist.send)(value, 1 - me.rank)
        assert value == 0
    dist.monitored_barrier(dist.new_group(backend="gloo"))
    if has("torch", "2.6"):
        from torch.distributed import _functional_collectives as functional
        from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh

        assert functional.all_reduce(torch.ones(1), "sum", dist.group.WORLD).item() == me.size
        parts = distribute_tensor(torch.arange(6), init_device_mesh("cpu", (me.size,)), [Shard(0)])
        assert parts.full_tensor().tolist() == [*range(6)]


@on_ranks([Job(2)])
def test_ranks_that_see_one_gpu_each_get_nccl_unless_they_share_it(me: Rank) -> None:
    def has_nccl(counts, names):
        with (
            mock.patch.object(dist, "is_nccl_available", return_value=True),
            mock.patch.object(torch.cuda, "device_count", return_value=counts[me.rank]),
            mock.patch.object(cuda, "name_of", return_value=names[me.rank]),
        ):
            return default_group._backend(session.current()) != "gloo"

    assert has_nccl([1, 1], "ab")
    assert not has_nccl([1, 1], "aa")
    assert not has_nccl([1, 0], "ab")


@on_ranks([Job(2)])
def test_two_groups_in_two_threads_keep_their_sums(me: Rank) -> None:
    init_process_group()
    sums = [(torch.tensor(1), None), (torch.tensor(1000), dist.new_group(backend="gloo"))]
    (first, of_first), (second, of_second) = sums[::-1] if me.rank else sums
    begun = dist.all_reduce(first, group=of_first, async_op=True)  # The ranks' orders differ.
    thread = threading.Thread(target=dist.all_reduce, args=[second], kwargs={"group": of_second})
    thread.start()
    thread.join()
    begun.wait()
    assert [value for value, _ in sums] == [2, 2000]
    refused = pytest.raises(ConfigError, match="no collectives in background threads")
    with over_mpi(), ThreadPoolExecutor() as pool, refused:
        pool.submit(dist.all_reduce, first).result()


@needs("torch", "2.6", "node_mesh")
@on_ranks([Job(4, "auto", 2)])
def test_nodes_make_groups_of_their_own_at_the_same_time(me: Rank) -> None:
    """As ``fully_shard`` does for a number as ``reshard_after_forward``."""
    for _ in range(3):
        own = dist.DeviceMesh("cpu", hvd.node_mesh("cpu").mesh.view(-1, 2))
        dist.all_reduce(total := torch.tensor(me.rank), group=own.get_group(1))
        assert total == (1, 5)[me.rank // 2]


@on_ranks([Job(2)])
def test_an_address_that_every_host_has_is_no_route(me: Rank) -> None:
    world = mock.Mock(hosts=["a", "b"], rank=me.rank, local_rank=0)
    world.allgather = lambda data, _: me.gather(data)
    everywhere = {"bridge": "127.0.0.2", "eth": f"127.0.0.{3 + me.rank}"}
    connect = socket.create_connection
    with (
        mock.patch.object(rendezvous.interfaces, "addresses", return_value=everywhere),
        mock.patch.object(rendezvous.tuning, "used_interfaces", return_value=[*everywhere]),
    ):
        with mock.patch("socket.create_connection", lambda *a: connect(*a, (everywhere["eth"], 0))):
            route = rendezvous.find_route(world)
        assert (route.address, route.interface) == ("127.0.0.3", "eth")
        with mock.patch("socket.create_connection", side_effect=TimeoutError):
            assert rendezvous.find_route(world) is None


@on_ranks(JOBS)
@over_mpi()
def test_reductions_and_broadcasts(me: Rank) -> None:
    size, last = hvd.size(), hvd.size() - 1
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
@over_mpi()
def test_gathering_and_scattering(me: Rank) -> None:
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


@on_ranks([Job(3, "auto", 2)])
@over_mpi()
def test_a_subgroup_works_or_is_refused_by_name(me: Rank) -> None:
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
        mock.patch.dict("os.environ", GLOO_SOCKET_IFNAME="lo"),
        mock.patch("sys.excepthook"),  # PyTorch replaces it.
    ):
        dist.init_process_group("gloo", me.new_store_url(), rank=me.rank, world_size=2)
        init_process_group()
        assert dist.group.WORLD not in default_group._made
        dist.barrier()
        dist.destroy_process_group()
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        with pytest.raises(ConfigError, match=f"rank 0 of 1, and the job as rank {me.rank} of 2"):
            init_process_group()
        dist.destroy_process_group()
        me.settle()


@on_ranks([Job(2)])
def test_shutdown_destroys_the_group_and_ends_a_barrier_without_this_rank(me: Rank) -> None:
    default_group._destroy()
    init_process_group()
    hvd.barrier()  # Rank 1 may still be connecting when rank 0 has its group.
    if me.rank:
        with pytest.raises(RuntimeError, match="by peer"):
            dist.barrier()
    hvd.shutdown()
    assert not dist.is_initialized()
    assert not {"RANK", "WORLD_SIZE", "MASTER_PORT"} & set(os.environ)
    hvd.init(node_size=1)
    assert (os.environ["RANK"], os.environ["WORLD_SIZE"]) == (f"{me.rank}", "2")
    assert "LOCAL_RANK" not in os.environ, "a plain Accelerator would look for MASTER_ADDR"


@on_ranks([Job(2)])
def test_the_local_rank_is_exported_before_the_group_is_made(me: Rank) -> None:
    """NCCL may bind the group to the GPU that this variable names."""

    def start(_):
        assert os.environ["LOCAL_RANK"] == f"{me.rank}"
        raise InterruptedError

    with mock.patch.dict(os.environ), mock.patch.object(default_group, "_start", start):
        os.environ.pop("LOCAL_RANK", None)
        with pytest.raises(InterruptedError):
            init_process_group()

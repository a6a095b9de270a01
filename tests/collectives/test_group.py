"""Collectives of a process set within and between hosts; the test chooses each rank's host name."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from itertools import accumulate
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from rank import Rank
from ranks import Job, on_ranks

from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.collectives import group as group_module
from gossip_hvd.collectives.arithmetic import combine
from gossip_hvd.collectives.group import LARGE, Group
from gossip_hvd.transport import mpi

HOSTS = {
    1: ["a"],
    2: ["aa", "ab"],
    4: ["aabb", "abab", "abbb", "abcd", "aaab"],
    5: ["aabbb", "abcab", "aaaaa", "abcde", "bbbba"],
}
"""For each number of ranks, several divisions into hosts: one letter for each rank."""

LENGTHS = (0, 1, 7, 3001, 70_001)
OPS = ("sum", "min", "max", "product")
DTYPES = ("float32", "float64", "float16", "bfloat16", "int32", "int64", "uint8", "bool")


def groups(me: Rank) -> Iterator[Group]:
    module = mpi.start()
    for hosts in HOSTS[me.size]:
        group = Group(module, module.COMM_WORLD.Dup(), hosts)
        yield group
        group.free()


def values(rank: int, length: int, dtype: str) -> NDArray[Any]:
    """Small integers, whose sums and products are exact in any order."""
    return drawn(rank, length).astype(dtype_of(dtype))


@lru_cache(maxsize=64)
def drawn(rank: int, length: int) -> NDArray[Any]:
    return np.random.default_rng(rank).integers(1, 3, length).astype(np.uint8)


def reduced(ranks: Sequence[int], length: int, dtype: str, op: str) -> NDArray[Any]:
    out = np.empty(length, dtype_of(dtype))
    combine(op, [values(rank, length, dtype) for rank in ranks], out)
    return out


JOBS = [Job(ranks) for ranks in HOSTS]


@pytest.mark.extended
@on_ranks(JOBS, bare=True)
def test_allreduce(me: Rank) -> None:
    for group in groups(me):
        for length in LENGTHS:
            for dtype in DTYPES:
                for op in OPS if length < 10_000 else ("sum",):
                    found, source = (values(me.rank, length, dtype) for _ in range(2))
                    group.allreduce(found, op)
                    expected = reduced(range(me.size), length, dtype, op)
                    assert np.array_equal(found, expected), (length, dtype, op)
                    found.fill(0)
                    group.allreduce(found, op, source)
                    assert np.array_equal(found, expected), (length, dtype, op)
                    assert np.array_equal(source, values(me.rank, length, dtype)), (
                        "the input was changed"
                    )


@pytest.mark.extended
@on_ranks(JOBS, bare=True)
def test_a_large_allreduce_uses_the_ring_of_hosts(me: Rank) -> None:
    for group in groups(me):
        for dtype in ("float32", "float64", "int32", "bfloat16"):
            kind = dtype_of(dtype)
            chunk = LARGE // kind.itemsize
            for length in (3 * chunk - 1, 5 * chunk + 3):
                for op in ("sum", "max") if dtype == "float32" else ("sum",):
                    found, source = (values(me.rank, length, dtype) for _ in range(2))
                    expected = reduced(range(me.size), length, dtype, op)
                    group.allreduce(found, op)
                    assert np.array_equal(found, expected), (length, dtype, op)
                    found.fill(0)
                    group.allreduce(found, op, source)
                    assert np.array_equal(found, expected), (length, dtype, op)
                    assert np.array_equal(source, values(me.rank, length, dtype)), (
                        "the input was changed"
                    )


@pytest.mark.extended
@on_ranks(JOBS, bare=True)
def test_allreduce_gives_every_rank_the_same_bits(me: Rank) -> None:
    for group in groups(me):
        for length in (5, 40_001, 400_001):
            for dtype in ("float32", "float16", "complex64"):
                found = np.random.default_rng(me.rank).normal(size=length).astype(dtype)
                group.allreduce(found, "sum")
                assert len(set(me.gather(found.tobytes()))) == 1


@on_ranks(JOBS, bare=True)
def test_reduce_scatter(me: Rank) -> None:
    for group in groups(me):
        for length in (me.size, 3001, 70_001):
            cuts = [length * i // me.size for i in range(me.size + 1)]
            for dtype in ("float32", "bfloat16", "int64"):
                rows = values(me.rank, length, dtype)
                found = group.reduce_scatter(rows, cuts, "sum")
                expected = reduced(range(me.size), length, dtype, "sum")
                assert np.array_equal(found, expected[cuts[me.rank] : cuts[me.rank + 1]])
                assert np.array_equal(rows, values(me.rank, length, dtype))


@on_ranks(JOBS, bare=True)
def test_broadcast(me: Rank) -> None:
    for group in groups(me):
        for length in LENGTHS:
            for root in range(me.size):
                found = values(me.rank, length, "uint8")
                found.flags.writeable = me.rank != root
                group.broadcast([found], root)
                assert np.array_equal(found, values(root, length, "uint8"))


@pytest.mark.extended(except_rows="4x1-auto")
@on_ranks(JOBS, bare=True)
def test_a_broadcast_of_many_arrays_shows_its_progress(me: Rank) -> None:
    lengths = (*LENGTHS, 3_000_001)
    for group, hosts in zip(groups(me), HOSTS[me.size], strict=True):
        found, root = [values(me.rank, length, "uint8") for length in lengths], me.size // 2
        group.broadcast(found, root)
        for array, length in zip(found, lengths, strict=True):
            assert np.array_equal(array, values(root, length, "uint8"))
        if len(set(hosts)) == me.size > 1:
            assert group.moved > 40


class Recorded:
    """A communicator that notes the names of the collectives which are called."""

    def __init__(self, comm, names):
        self._comm, self._names = comm, names

    def __getattr__(self, name):
        if not name.startswith(("Get_", "Free")):
            self._names.append(name)
        return getattr(self._comm, name)


def collectives_of(group: Group) -> list[str]:
    names = []
    group._comm, group._inside = Recorded(group._comm, names), Recorded(group._inside, names)
    return names


@on_ranks([Job(4)], bare=True)
def test_many_small_arrays_are_broadcast_as_one(me: Rank) -> None:
    lengths = (*range(300), LARGE, 5)
    for group in groups(me):
        found, called = [values(me.rank, n, "uint8") for n in lengths], collectives_of(group)
        group.broadcast(found, 1)
        assert all(np.array_equal(one, values(1, one.size, "uint8")) for one in found)
        assert len(called) <= 4


@on_ranks([Job(4)], bare=True)
def test_small_collectives_do_not_block_beside_horovods_thread(me: Rank) -> None:
    for group in groups(me):
        called = collectives_of(group)
        for length, op in ((8, "sum"), (8, "max"), (20_000, "sum"), (20_000, "max")):
            mine = values(me.rank, length, "float32")
            group.reduce_scatter(mine, [length * i // 4 for i in range(5)], op)
            group.allgather(mine.view(np.uint8), 4, [length] * 4)
            group.alltoall(mine.view(np.uint8), 4, [[length // 4] * 4] * 4)
            group.broadcast([mine.copy().view(np.uint8)], 0)
            group.allreduce(mine, op)
            assert np.array_equal(mine, reduced(range(4), length, "float32", op))
        assert called
        assert all(name.startswith("I") for name in called), called


@on_ranks(JOBS, bare=True)
def test_allgather_of_uneven_numbers(me: Rank) -> None:
    for group in groups(me):
        for width in (1, 12, 30_000):
            counts = [3 * rank % 4 for rank in range(me.size)]
            rows = [values(rank, count * width, "uint8") for rank, count in enumerate(counts)]
            found = group.allgather(rows[me.rank], width, counts)
            assert np.array_equal(found, np.concatenate(rows))


@on_ranks(JOBS, bare=True)
def test_alltoall_of_uneven_numbers(me: Rank) -> None:
    for group in groups(me):
        for width in (1, 12, 30_000):
            splits = [[(a + 2 * b) % 4 for b in range(me.size)] for a in range(me.size)]
            rows = [values(a, sum(split) * width, "uint8") for a, split in enumerate(splits)]
            found = group.alltoall(rows[me.rank], width, splits)
            expected = []
            for theirs, split in zip(rows, splits, strict=True):
                cuts = [0, *accumulate(split)]
                expected.append(theirs[cuts[me.rank] * width : cuts[me.rank + 1] * width])
            assert np.array_equal(found, np.concatenate(expected))


@contextmanager
def at_most(nbytes: int) -> Iterator[None]:
    """Limit each call of MPI to ``nbytes`` bytes within the ``with`` block."""
    before, group_module.LARGEST = group_module.LARGEST, nbytes
    try:
        yield
    finally:
        group_module.LARGEST = before


@on_ranks([Job(2), Job(4)], bare=True)
def test_data_too_large_for_one_call_is_sent_in_several(me: Rank) -> None:
    """The real limit is 2 GiB; the test uses a smaller one."""
    for group in groups(me):
        with at_most(250):
            check_all_operations(me, group)


def check_all_operations(me: Rank, group: Group) -> None:
    for width in (1, 12, 300):
        counts = [700 // width if rank == 1 else rank for rank in range(me.size)]
        rows = [values(rank, count * width, "uint8") for rank, count in enumerate(counts)]
        assert np.array_equal(group.allgather(rows[me.rank], width, counts), np.concatenate(rows))
        splits = [
            [900 // width if a == b == 1 else a for b in range(me.size)] for a in range(me.size)
        ]
        sent = [values(a, sum(split) * width, "uint8") for a, split in enumerate(splits)]
        found = group.alltoall(sent[me.rank], width, splits)
        cuts = [[0, *accumulate(split)] for split in splits]
        parts = [
            theirs[cut[me.rank] * width : cut[me.rank + 1] * width]
            for theirs, cut in zip(sent, cuts, strict=True)
        ]
        assert np.array_equal(found, np.concatenate(parts))
    for dtype in ("float32", "bfloat16", "uint8", "float64"):
        mine = values(me.rank, 611, dtype)
        expected = reduced(range(me.size), 611, dtype, "sum")
        ends = [0, *(400 + 10 * rank for rank in range(me.size - 1)), 611]
        found = group.reduce_scatter(mine, ends, "sum")
        assert np.array_equal(found, expected[ends[me.rank] : ends[me.rank + 1]])
        assert np.array_equal(mine, values(me.rank, 611, dtype)), "the input was changed"
        group.allreduce(mine, "sum")
        assert np.array_equal(mine, expected)
    data = values(me.rank, 3001, "uint8")
    group.broadcast([data], me.size - 1)
    assert np.array_equal(data, values(me.size - 1, 3001, "uint8"))


@on_ranks([Job(5)], bare=True)
def test_part_of_a_group(me: Rank) -> None:
    for group in groups(me):
        chosen = [4, 1, 2]
        if me.rank in chosen:
            part = group.part(chosen)
            assert (part.rank, part.size) == (chosen.index(me.rank), 3)
            for length in (3, 70_001):
                found = values(me.rank, length, "float32")
                part.allreduce(found, "sum")
                assert np.array_equal(found, reduced(chosen, length, "float32", "sum"))
            part.barrier()
            part.free()


@on_ranks(JOBS, bare=True)
def test_minimum_and_maximum_keep_a_nan_of_any_rank(me: Rank) -> None:
    for group in groups(me):
        for length in (7, 4096, 70_001):
            for op in ("min", "max"):
                found = np.ones(length, np.float32)
                found[me.rank] = np.nan
                group.allreduce(found, op)
                assert np.flatnonzero(np.isnan(found)).tolist() == list(range(me.size))

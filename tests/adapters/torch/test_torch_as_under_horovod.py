"""What a script of Horovod's takes for granted holds in the default scope."""

import random
import sys
import time
from pathlib import Path
from unittest import mock

import horovod.torch as horovod
import pytest
import torch
from launch import launch
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd.job import session

TRAINING = """
import time
import quick_torch, torch
import horovod.torch as horovod
import gossip_hvd.torch as hvd

hvd.init(node_size=1)
model = torch.nn.Linear(3, 1)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), method="auto")
hvd.broadcast_parameters(model.state_dict(), 0)
for step in range(6):
    if hvd.rank() == 0 and step == 3:
        time.sleep({busy})
    optimizer.zero_grad()
    model(torch.ones(3)).sum().backward()
    optimizer.step()
{then}
print("done", flush=True)
"""


@pytest.mark.slow
def test_horovods_variables_have_their_effect():
    """With one call in each of its cycles, five calls take at least four of these."""
    then = """
began = time.monotonic()
for _ in range(5):
    assert horovod.allreduce(torch.ones(1), name="direct", op=horovod.Sum) == 2
assert time.monotonic() - began > 0.19
"""
    environ = {"HOROVOD_FUSION_THRESHOLD": "0", "HOROVOD_CYCLE_TIME": "50"}
    outcome = launch(TRAINING.format(busy=0, then=then), 2, environ=environ)
    assert (outcome.code, outcome.out.count("done")) == (0, 2), outcome.text


@pytest.mark.slow
@pytest.mark.extended
def test_a_busy_rank_outlasts_the_stall_timeout():
    environ = {"GOSSIP_HVD_STALL_WARNING": "1", "GOSSIP_HVD_STALL_TIMEOUT": "2"}
    outcome = launch(TRAINING.format(busy=7, then=""), 2, environ=environ)
    assert (outcome.code, outcome.out.count("done")) == (0, 2), outcome.text
    assert "Rank 0 is alive and busy" in outcome.err


@on_ranks([Job(2), Job(3, "auto", 2)])
def test_a_rank_in_join_gives_no_rows_also_to_a_name_that_horovod_knows(me: Rank):
    for last in (0, 1):
        for step in range(4 if me.rank == last else 2):
            present = [*range(me.size)] if step < 2 else [last]
            mine = torch.tensor([me.rank + 1.0])
            assert hvd.allgather(mine, name="rows").tolist() == [r + 1 for r in present]
            assert hvd.broadcast(mine, last, name="root") == last + 1
            assert hvd.allreduce(mine, name="low", op=hvd.Min) == min(present) + 1
        assert hvd.join() == last


@on_ranks([Job(2)])
def test_a_rank_joins_with_operations_under_way_whatever_the_default_dtype(me: Rank):
    mine = torch.tensor([me.rank + 1.0])
    torch.set_default_dtype(torch.bfloat16)
    try:
        if me.rank:
            time.sleep(0.3)
        rows, total = hvd.allgather_async(mine, "early"), hvd.allreduce_async(mine, op=hvd.Sum)
        if me.rank:
            assert hvd.synchronize(rows).tolist() == [1, 2]
            assert hvd.allgather(mine, "early").tolist() == [2]
        hvd.join()
    finally:
        torch.set_default_dtype(torch.float32)
    assert hvd.synchronize(total).item() == 3
    assert me.rank or hvd.synchronize(rows).tolist() == [1, 2]


@on_ranks([Job(4)])
def test_four_ranks_gather_and_join_in_any_order(me: Rank):
    """Horovod as released overflows a buffer if rank 3 asks for a gather while others join."""
    current, seeded = session.current(), random.Random(0)
    for fixed in (current.with_join_fix, set()):
        gather = mock.patch.object(horovod, "allgather_async", wraps=horovod.allgather_async)
        with mock.patch.object(current, "with_join_fix", fixed), gather as by_horovod:
            for _ in range(20):
                steps = [seeded.randrange(4) for _ in range(me.size)]
                for step in range(steps[me.rank]):
                    rows = hvd.allgather(torch.tensor([me.rank]), name="rows")
                    assert rows.tolist() == [rank for rank in range(4) if steps[rank] > step]
                hvd.join()
        assert by_horovod.called == bool(fixed)


@pytest.mark.extended
@pytest.mark.skipif(Path(sys.prefix).name != ".venv", reason="make setup has not built Horovod")
@on_ranks([Job(8)])
def test_the_last_of_eight_ranks_makes_new_sums_while_the_others_join(me: Rank):
    assert "torch" in session.current().with_join_fix
    for _ in range(5):
        for _ in range(20 * (me.rank == 7)):
            assert hvd.allreduce(torch.tensor(8.0)) == 1
        assert hvd.join() == 7


GATHERING = """
import torch
import gossip_hvd.torch as hvd

hvd.init()
torch.manual_seed(0)
table = torch.nn.Embedding(5, 2, sparse=True)
sgd = hvd.DistributedOptimizer(torch.optim.SGD(table.parameters(), 1.0), table.named_parameters())
before, mine = table.weight.detach().clone(), torch.full((2, 3), hvd.rank() + 1.0)
for step in range(STEPS + 2 * hvd.rank()):
    sgd.zero_grad()
    table(torch.tensor([hvd.rank()])).sum().backward()
    sgd.step()
    found = hvd.grouped_allgather([mine, mine[0]], name="pair")
    assert [len(one) for one in found] == ([4, 6] if step < STEPS else [2, 3])
print("gathered", flush=True)
if JOINS:
    hvd.join()
    moved = (before - table.weight)[:, 0]
    assert torch.allclose(moved, torch.tensor([STEPS, STEPS + 2, 0, 0, 0]) / 2), moved
"""


@pytest.mark.parametrize("capacity", ["", "0", "8", "3000"])
def test_cached_gathers_and_sparse_gradients_go_on_beside_a_join(capacity):
    environ = {"HOROVOD_CACHE_CAPACITY": capacity} if capacity else {}
    outcome = launch(f"STEPS, JOINS = 3, True{GATHERING}", 2, environ=environ)
    assert (outcome.code, outcome.out.count("gathered")) == (0, 2), outcome.text


def test_named_gathers_evict_nothing_from_horovods_cache():
    program = f"STEPS, JOINS = 60, False{GATHERING}".replace(" + 2 * hvd.rank()", "")
    outcome = launch(program, 2, environ={"HOROVOD_CACHE_CAPACITY": "50"})
    assert (outcome.code, "evicted" in outcome.text) == (0, False), outcome.text

"""What a script of Horovod's takes for granted holds in the default scope."""

import pytest
import torch
from launch import launch
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd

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

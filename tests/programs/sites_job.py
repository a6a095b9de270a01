"""A job of two sites, one of which loses a host, goes on without it, and takes it in again.

python -m gossip_hvd launch --restart 1 --sites "a,b;c" python sites_job.py FOLDER

The stand-in for ssh refuses a host while the folder has a file of its name. Every rank's gradient
is the number of ranks of its site, so each step shows whether all ranks count equally.
"""

import os
import signal
import sys
import time
from pathlib import Path

import quick_torch  # noqa: F401
import torch
import torch._prims.rng_prims  # torch.Generator needs it.

import gossip_hvd.torch as hvd
from gossip_hvd.job import session

DOWN = Path(sys.argv[1]) / "127.0.0.3"
WHOLE, SMALLER = (3, 1), (1, 2)
"""The ranks of the sites at the start, and when the first has joined again without a host."""

hvd.init()
began = "GOSSIP_HVD_JOIN" not in os.environ
if began:
    places = hvd.allgather_object((hvd.node(), hvd.local_rank(), hvd.cross_rank()))
    assert places == [(0, 0, 0), (0, 1, 0), (0, 0, 1), (1, 0, 2)], places
    assert session.current().cluster.machines == (((0, 1), (2,)), ((3,),))
model = torch.nn.Linear(1, 1, bias=False).double()
sgd = torch.optim.SGD(model.parameters(), lr=1e-3)
optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), method="allreduce")
saved = DOWN.with_name("saved")
assert hvd.restore(saved, model=model, optimizer=optimizer) is None
if began:
    path = hvd.save_checkpoint(saved, model=model, optimizer=optimizer)
    assert hvd.restore(saved, model=model, optimizer=optimizer).path == path
state = hvd.elastic.TorchState(model, optimizer, checked=[], before=(), steps=0)


@hvd.elastic.run
def train(state) -> None:
    while (1, 3) not in state.checked:
        optimizer.zero_grad()
        (model.weight.sum() * hvd.node_size()).backward()
        optimizer.step()
        gradients = hvd.allgather_object(model.weight.grad.item())
        sizes = session.current().cluster.node_sizes
        state.steps, state.before = (state.steps + 1) * (sizes == state.before), sizes
        if state.steps == 2:
            expected = sum(size * size for size in sizes) / sum(sizes)
            assert all(abs(one - expected) < 1e-12 for one in gradients), (gradients, sizes)
            assert len(set(hvd.allgather_object(model.weight.item()))) == 1
            state.checked.append(sizes)
            if sizes == SMALLER and hvd.rank() == 0:
                DOWN.unlink()
        if state.steps == 4 and sizes == WHOLE and hvd.rank() == 2:
            DOWN.touch()
            os.kill(os.getpid(), signal.SIGSTOP)  # Silent: neither mpirun nor a notifier knows.
        time.sleep(0.1)
        state.check_host_updates()


train(state)
if hvd.rank() == 0:
    print(state.checked)

"""A Horovod script that saves on SIGTERM, for Slurm's tests. It ends soon after it has resumed."""

import itertools
import time

import torch

import gossip_hvd.torch as hvd

hvd.init()
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), method="crossover")
hvd.broadcast_parameters(model.state_dict(), 0)
found = hvd.restore("saved", model=model, optimizer=optimizer)


def save():
    time.sleep(5)  # A large model takes longer than the second that Open MPI allows by default.
    hvd.save_checkpoint("saved", model=model, optimizer=optimizer, extra=step + 1)


hvd.on_terminate(save)
if found:
    assert optimizer.gossip.round == found.extra > 2
    print(f"resumed on {hvd.nodes()} nodes", flush=True)
for step in range(found.extra, found.extra + 2) if found else itertools.count():
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    time.sleep(1.5)
    optimizer.step()
    if step == 2:
        print("training", flush=True)

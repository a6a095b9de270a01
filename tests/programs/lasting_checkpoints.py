"""Trains and saves checkpoints; node 1 is killed while it writes the second one.

If the folder already has a checkpoint, the job continues from it.

python -m gossip_hvd launch --hosts localhost,localhost,localhost python lasting_checkpoints.py DIR
"""

import os
import signal
import sys

import quick_torch  # noqa: F401
import torch

import gossip_hvd.torch as hvd
from gossip_hvd.checkpoint.folder import Draft

hvd.init()
folder, node = sys.argv[1], hvd.node()
torch.manual_seed(hvd.rank())
model = torch.nn.Linear(4, 2)
adam = torch.optim.Adam(model.parameters(), lr=0.1)
optimizer = hvd.DistributedOptimizer(adam, model.named_parameters(), method="crossover")
found = hvd.restore(folder, model=model, optimizer=optimizer)
first = found.extra["step"] if found else 0
if found:
    weights = hvd.allgather_object([p.tolist() for p in model.parameters()])
    assert all(one == weights[0] for one in weights)


def kill_this_process(*_: object) -> None:
    """Replaces the function that writes a checkpoint."""
    os.kill(os.getpid(), signal.SIGKILL)


for step in range(first, first + 4):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    if step == 2 and node == 1:
        Draft.write = kill_this_process  # type: ignore[method-assign]
    if step in (1, 2):
        both = {"model": model, "optimizer": optimizer}
        path = hvd.save_checkpoint(folder, **both, extra={"step": step + 1})
        print(f"rank {hvd.rank()} of {hvd.size()} has saved {path.name}", flush=True)
steps = {int(one["step"]) for one in adam.state.values()}
print(f"rank {hvd.rank()} of {hvd.size()}: {first}, {optimizer.gossip.round}, {steps}", flush=True)

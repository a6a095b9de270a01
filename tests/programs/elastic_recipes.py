"""A recipe or "auto" in a job that loses a node in the middle of a step; options are JSON."""

import json
import os
import signal
import sys

import predict_tiny_models  # noqa: F401
import quick_torch  # noqa: F401
import torch

import gossip_hvd.torch as hvd
from benchmarks.gossiping import gossiping

hvd.init()
doomed = hvd.node() == 0
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(64, 96), torch.nn.Tanh(), torch.nn.Linear(96, 64))
plain = torch.optim.Adam(model.parameters(), 1e-2, amsgrad=True)
optimizer = hvd.DistributedOptimizer(
    plain, model.named_parameters(), **gossiping(json.loads(sys.argv[1]))
)
torch.manual_seed(1 + hvd.rank())
losses = []
for step in range(40):
    optimizer.zero_grad()
    inputs = torch.randn(32, 64)
    hidden = model[0](inputs)
    if doomed and step == 14:
        hidden.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
    losses.append((model[1:](hidden) - inputs).square().mean())
    losses[-1].backward()
    optimizer.step()
values = list(model.parameters())
if optimizer.gossip.method.needs.replicated:
    values += [value for state in plain.state.values() for value in state.values()]
else:
    hvd.average_parameters(model)
flat = torch.cat([value.detach().flatten() for value in values])
assert all(torch.equal(flat, other) for other in hvd.allgather_object(flat))
assert losses[-1] < 0.7 * losses[0]
print(f"{hvd.size()} ranks, {optimizer.gossip.round} rounds", flush=True)

"""Trains by default and by gossip, and prints what it has loaded beside the plug-in."""

import sys

import torch

import gossip_hvd.torch as hvd

hvd.init(node_size=1)
for method in (None, "crossover"):
    model = torch.nn.Linear(2, 2)
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), method=method)
    hvd.broadcast_parameters(model.state_dict(), 0)
    for _ in range(4):
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    hvd.average_parameters(model)
hvd.shutdown()
others = ("gossip_hvd.anywhere", "gossip_hvd.tools")
print(f"loaded: {[name for name in sys.modules if name.startswith(others)]}")

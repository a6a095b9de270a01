"""Trains two nodes by quantized gossip under torchrun, and says which C loops it has used."""

import torch
import torch.distributed as dist
from torch import nn

from gossip_hvd.buffer.compiled import library
from gossip_hvd.torch import ddp

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
points = torch.randn(512, 16)
labels = (points[:, 0] > 0).long()
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 2))
model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
gossip = ddp.attach(model, optimizer, method="crossover", wire_dtype="int8")
for _ in range(60):
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(points), labels).backward()
    optimizer.step()
gossip.average_parameters()
accuracy = (model(points).argmax(1) == labels).float().mean()
assert accuracy > 0.95, accuracy
if dist.get_rank() == 0:
    print(f"trained with {library()._name}")
dist.destroy_process_group()

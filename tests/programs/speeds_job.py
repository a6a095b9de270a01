"""Trains with divided batches on machines that meet, until one has been lost and is back.

Without Horovod and MPI. The argument is "sampler" or "loader". Every step prints a line of JSON.
"""

import json
import os
import sys
import time

sys.modules.update(horovod=None, mpi4py=None)

import torch  # noqa: E402
from torch.utils.data import DataLoader, TensorDataset  # noqa: E402

from gossip_hvd.job import session  # noqa: E402
from gossip_hvd.job.batches.sample_weight import sample_weight_of  # noqa: E402
from gossip_hvd.torch import ddp  # noqa: E402

AFTER_RETURN = 24

torch.manual_seed(0)
points = torch.randn(160, 8)
data = TensorDataset(points, points @ torch.randn(8, 1), torch.arange(160))
model = torch.nn.Sequential(torch.nn.Linear(8, 64), torch.nn.Linear(64, 1))
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
if sys.argv[1] == "sampler":
    sampler = ddp.DistributedSampler(data).batches(12)
    gossip = ddp.attach(model, optimizer, recipe="sparse")
    steps = gossip.steps(10**6)
    batches = DataLoader(data, batch_sampler=sampler.endless(steps.start))
else:
    loader = ddp.BalancedDataLoader(data, 16)
    gossip = ddp.attach(model, optimizer, recipe="sparse")
    steps, batches = gossip.steps(10**6, loader=loader), loader.endless()
current, sizes = session.current(), []
for step, (inputs, targets, rows) in zip(steps, batches, strict=False):
    weight = sample_weight_of(current).position.weight(sample_weight_of(current).nodes)
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(inputs), targets).backward()
    optimizer.step()
    time.sleep(0.002 * len(rows) * (1 + 4 * ddp.rank()))
    os.write(1, f"step {json.dumps([step, rows.tolist(), weight])}\n".encode())
    if current.world.sum([steps.start > 0 and step >= steps.start + AFTER_RETURN], "over")[0]:
        break
    sizes.append(current.world.size)
    if sizes[-3:] == [1] * 3:
        os.write(1, b"alone\n")
gossip.average_parameters()
os.write(1, f"ends {[p.sum().item() for p in model.parameters()]}\n".encode())

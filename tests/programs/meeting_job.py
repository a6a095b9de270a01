"""A DDP script for machines that meet by address; it also runs under one torchrun, and alone.

Without Horovod and MPI. The first argument is JSON: options of ``attach``, and those popped below.
"""

import hashlib
import json
import os
import sys
import time

from benchmarks.gossiping import gossiping

sys.modules.update(horovod=None, mpi4py=None)

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset  # noqa: E402

from gossip_hvd.job import session  # noqa: E402
from gossip_hvd.torch import ddp  # noqa: E402

options = json.loads(sys.argv[1])
stop, width = options.pop("steps", 12), options.pop("width", 64)
until_return, careless = options.pop("until_return", False), options.pop("careless", False)


def say(text):
    os.write(1, f"{text}\n".encode())


def digest(tensors):
    return hashlib.sha256(b"".join(t.detach().numpy().tobytes() for t in tensors)).hexdigest()[:12]


torch.manual_seed(0)
points = torch.randn(240, 8)
data = TensorDataset(points, points @ torch.randn(8, 1))
torch.manual_seed(options.pop("seed", 0))
model = net = torch.nn.Sequential(torch.nn.Linear(8, width), torch.nn.Linear(width, 1))
if "RANK" in os.environ:
    dist.init_process_group()
    model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step / 100))
gossip = ddp.attach(model, optimizer, **gossiping(options))
found = gossip.restore("saved")
steps = gossip.steps(
    10**6 if until_return else stop, found.extra if found else 0, schedule=schedule
)
sampler = DistributedSampler(data) if careless else ddp.DistributedSampler(data)
batches = DataLoader(data, 4, sampler=ddp.endless(sampler, skip=4 * steps.start))
say(f"begins: rank {ddp.rank()} of {ddp.size()} at {steps.start} with {digest(net.parameters())}")
if os.environ.get("WEIGHTS"):
    torch.save(net[0].weight.detach(), os.environ["WEIGHTS"])
before, sizes = torch.nn.functional.mse_loss(net(points), data.tensors[1]).item(), []
for step, (inputs, targets) in zip(steps, batches, strict=False):
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(inputs), targets).backward()
    optimizer.step()
    schedule.step()
    if until_return:  # Train until a machine has gone and is back, and some steps more.
        world = session.current().world
        if world.sum([steps.start > 0 and step >= steps.start + stop], "over")[0]:
            break
        if sizes[-1:] != [world.size] and step > 3:
            sizes.append(world.size)
            say(f"trains: {world.size} ranks")
        time.sleep(0.02)
gossip.save_checkpoint("saved", extra=step + 1)
gossip.average_parameters()
assert steps.start or torch.nn.functional.mse_loss(net(points), data.tensors[1]).item() < before
say(f"ends: step {step}, schedule {schedule.last_epoch}, weights {digest(net.parameters())}")
if dist.is_initialized():
    dist.destroy_process_group()

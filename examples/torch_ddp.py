"""A plain DDP script with snapshots, shaped like PyTorch's tutorial; "gossip" marks what is new.

    GOSSIP_HVD_NODE_SIZE=1 torchrun --standalone --nproc-per-node 2 examples/torch_ddp.py

On each of two machines, with PyTorch and this package only:

    export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
    torchrun --nnodes 2 --nproc-per-node 1 --rdzv-backend c10d --rdzv-endpoint HOST \
        --max-restarts 3 examples/torch_ddp.py --snapshots run1
"""

import argparse
import os

import devices
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

from gossip_hvd.torch import ddp  # gossip


def main() -> None:
    parser = argparse.ArgumentParser(description="Learn which points lie in a circle.")
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--recipe", default="sparse", help="for slow links (default sparse)")
    parser.add_argument("--method", help="in place of the recipe, such as crossover or allreduce")
    parser.add_argument("--snapshots", help="a folder to save to, and to resume from")
    given = parser.parse_args()

    device = devices.torch_device(int(os.environ.get("LOCAL_RANK", 0)))
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")

    torch.manual_seed(0)
    points = torch.randn(5120, 2, device=device)
    inside = (points.norm(dim=1) < 1.2).long()
    data = TensorDataset(points[:4096], inside[:4096])
    sampler = ddp.DistributedSampler(data)  # gossip: also counts machines that meet by address

    layers = nn.Linear(2, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 2)
    net = nn.Sequential(*layers).to(device)
    model = DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    options = {"method": given.method} if given.method else {"recipe": given.recipe}
    gossip = ddp.attach(model, optimizer, **options)  # gossip
    found = given.snapshots and gossip.restore(given.snapshots)  # gossip

    # gossip: as range(start, stop), but a machine that returns joins between two epochs
    for epoch in gossip.steps(given.epochs, start=found.extra + 1 if found else 0):
        sampler.set_epoch(epoch)
        for inputs, targets in DataLoader(data, batch_size=64, sampler=sampler):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(inputs), targets)
            loss.backward()
            optimizer.step()
        if dist.get_rank() == 0:
            print(f"epoch {epoch}: loss {loss.item():.3f}", flush=True)
        if given.snapshots:
            gossip.save_checkpoint(given.snapshots, extra=epoch)  # gossip

    gossip.average_parameters()  # gossip
    if dist.get_rank() == 0:
        right = net(points[4096:]).argmax(1) == inside[4096:]
        print(f"accuracy {right.float().mean():.3f} after {gossip.round} rounds")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()

"""The self-test under torchrun; it trains a model of one weight on every rank."""

from __future__ import annotations

import torch

from gossip_hvd.torch import ddp
from gossip_hvd.torch.torchrun import dist


def checks(node_size: int) -> tuple[int, list[tuple[str, str]]]:
    """This rank, and of each check its name and what is wrong; all ranks must call this."""
    dist.init_process_group("gloo")
    rank, found = dist.get_rank(), []
    for method in ("allreduce", "crossover"):
        net = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(net.weight)
        model = torch.nn.parallel.DistributedDataParallel(net)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        gossip = ddp.attach(model, optimizer, method=method, node_size=node_size)
        model(torch.tensor([-float(rank)], device="cpu")).sum().backward()
        optimizer.step()
        gossip.average_parameters()
        weight, expected = net.weight.item(), (dist.get_world_size() - 1) / 2
        wrong = abs(weight - expected) > 1e-5
        found.append((method, f"weight {weight}, expected {expected}" * wrong))
    ddp.shutdown()
    dist.destroy_process_group()
    return rank, found

"""The self-test under torchrun; it trains a model of one weight on every rank."""

from __future__ import annotations

from typing import Any

import torch

from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.groups.torchrun import dist

CHOICES: dict[str, dict[str, Any]] = {
    "allreduce": {"method": "allreduce"},
    "crossover": {"method": "crossover"},
    "recipe accurate": {"recipe": "accurate"},
    "recipe sparse": {"recipe": "sparse"},
}
"""By the name of a check, the options of ``attach``."""

STEPS = 100


def checks(node_size: int) -> tuple[int, list[tuple[str, str]]]:
    """This rank, and of each check its name and what is wrong; all ranks must call this."""
    dist.init_process_group("gloo")
    rank, found = dist.get_rank(), []
    for name, options in CHOICES.items():
        net = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(net.weight)
        model = torch.nn.parallel.DistributedDataParallel(net)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        gossip = ddp.attach(model, optimizer, node_size=node_size, **options)
        for _ in range(STEPS):  # Each rank pulls the weight towards its own number.
            optimizer.zero_grad()
            (model(torch.ones(1, device="cpu")) - rank).square().sum().backward()
            optimizer.step()
        gossip.average_parameters()
        weight, expected = net.weight.item(), (dist.get_world_size() - 1) / 2
        wrong = abs(weight - expected) > 0.01 * expected + 1e-5
        found.append((name, f"weight {weight}, expected {expected}" * wrong))
    ddp.shutdown()
    dist.destroy_process_group()
    return rank, found

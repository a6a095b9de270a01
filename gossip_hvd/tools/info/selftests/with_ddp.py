"""The self-test under torchrun; it trains a model of one weight on every rank."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from gossip_hvd.anywhere.ddp.torchrun import dist
from gossip_hvd.tools.info.selftests.gpus import TorchGpus
from gossip_hvd.torch import ddp

CHOICES: dict[str, dict[str, Any]] = {
    "allreduce": {"method": "allreduce"},
    "crossover": {"method": "crossover"},
    "recipe accurate": {"recipe": "accurate"},
    "recipe sparse": {"recipe": "sparse"},
}
"""By the name of a check, the options of ``attach``."""

STEPS = 100
GPUS = TorchGpus()


@contextmanager
def process_group(ranks: int) -> Iterator[None]:
    """Connect the ranks by gloo, and also by NCCL if each of them has a GPU."""
    has_nccl = GPUS.count() >= ranks and dist.is_nccl_available() and torch.__version__ >= "2.1"
    dist.init_process_group("cpu:gloo,cuda:nccl" if has_nccl else "gloo")
    yield
    dist.destroy_process_group()


def checks(node_size: int, device: str = "cpu") -> list[tuple[str, str]]:
    """Of each check its name and what is wrong; all ranks must call this in ``process_group``."""
    rank, found = dist.get_rank(), []
    for name, options in CHOICES.items():
        net = torch.nn.Linear(1, 1, bias=False, device=device)
        torch.nn.init.zeros_(net.weight)
        model = torch.nn.parallel.DistributedDataParallel(net)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        gossip = ddp.attach(model, optimizer, node_size=node_size, **options)
        for _ in range(STEPS):  # Each rank pulls the weight towards its own number.
            optimizer.zero_grad()
            (model(torch.ones(1, device=device)) - rank).square().sum().backward()
            optimizer.step()
        gossip.average_parameters()
        weight, expected = net.weight.item(), (dist.get_world_size() - 1) / 2
        wrong = abs(weight - expected) > 0.01 * expected + 1e-5
        found.append((name, f"weight {weight}, expected {expected}" * wrong))
    ddp.shutdown()
    return found


def uses_nccl() -> bool:
    """Whether NCCL averages the gradients of a node."""
    return "nccl" in f"{dist.get_backend()}"


def steps_on_gpu(node_size: int) -> str:
    """Run every check on the current GPU; return what is wrong, or an empty text."""
    return "; ".join(f"{name}: {wrong}" for name, wrong in checks(node_size, "cuda") if wrong)

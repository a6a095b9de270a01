"""The checks of the self-test for PyTorch; each trains a model of one weight on every rank."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import torch

import gossip_hvd.torch as hvd
from gossip_hvd.tools.info.selftests.gpus import TorchGpus

RATE = 0.5
CPU = torch.device("cpu")
GPUS = TorchGpus()


def checks(node_size: int) -> Iterator[tuple[str, str]]:
    """Run every check; all ranks must call this.

    Args:
        node_size: the number of ranks of a virtual node.

    Yields:
        The name of a check, and what is wrong; an empty string if nothing is.
    """
    for scope in ("node", "world"):
        hvd.init(horovod_scope=scope, node_size=node_size)
        yield f"scope {scope}, all-reduce", _allreduce()
        yield f"scope {scope}, crossover", _crossover()
        yield f"scope {scope}, save and restore", _save_and_restore()
        hvd.shutdown()


def uses_nccl() -> bool:
    """Whether Horovod averages GPU tensors with NCCL."""
    return bool(hvd.nccl_built())


def steps_on_gpu(node_size: int) -> str:
    """Train on the current GPU; see ``steps_on``."""
    return steps_on(torch.device("cuda", torch.cuda.current_device()), node_size)


def steps_on(device: torch.device, node_size: int) -> str:
    """Train by all-reduce and by gossip; return what is wrong, or an empty text. All ranks call."""
    hvd.init(horovod_scope="node", node_size=node_size)
    problems = _allreduce(device), _crossover(device)
    hvd.shutdown()
    return "; ".join(filter(None, problems))


def _model(
    value: float, method: str, device: torch.device = CPU
) -> tuple[torch.nn.Linear, torch.optim.Optimizer]:
    """A model of one weight, and its distributed optimizer."""
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(model.weight, value)
    model.to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE, momentum=0.5)
    return model, hvd.DistributedOptimizer(
        optimizer, named_parameters=model.named_parameters(), method=method
    )


def _step(model: torch.nn.Linear, optimizer: torch.optim.Optimizer, gradient: float) -> None:
    """Take one step with this gradient on this rank."""
    optimizer.zero_grad()
    torch.autograd.backward(model.weight.sum() * gradient)
    optimizer.step()


def _weight(model: torch.nn.Linear) -> float:
    return float(model.weight.detach()[0, 0])


def _mean(value: float) -> float:
    """The mean of a number over all ranks."""
    mine = torch.tensor([value], dtype=torch.float64, device="cpu")
    return float(hvd.allreduce(mine, name="mean")[0])


def _allreduce(device: torch.device = CPU) -> str:
    """Check that a step uses the mean gradient of all ranks."""
    model, optimizer = _model(1.0, "allreduce", device)
    _step(model, optimizer, float(hvd.rank()))
    expected = 1.0 - RATE * (hvd.size() - 1) / 2
    return (
        ""
        if abs(_weight(model) - expected) < 1e-5
        else f"weight {_weight(model)}, expected {expected}"
    )


def _crossover(device: torch.device = CPU) -> str:
    """Check that gossip keeps the mean of all replicas."""
    model, optimizer = _model(float(hvd.node()), "crossover", device)
    before = _mean(_weight(model))
    for _ in range(6):
        _step(model, optimizer, 0.0)
    hvd.average_parameters(model)
    change = abs(_weight(model) - before)
    return "" if change < 1e-6 else f"the mean of all replicas has changed by {change}"


def _save_and_restore() -> str:
    """Check that a checkpoint restores the weight and the momentum of every rank."""
    with tempfile.TemporaryDirectory(prefix="gossip_hvd_selftest_") as folder:
        shared = Path(hvd.broadcast_object(folder, root_rank=0, name="folder"))
        model, optimizer = _model(float(hvd.node()), "crossover")
        _step(model, optimizer, 1.0)
        hvd.save_checkpoint(shared, model=model, optimizer=optimizer)
        _step(model, optimizer, 1.0)
        expected = _weight(model)
        hvd.restore(shared, model=model, optimizer=optimizer)
        _step(model, optimizer, 1.0)
        hvd.barrier()
        return "" if _weight(model) == expected else f"weight {_weight(model)}, expected {expected}"

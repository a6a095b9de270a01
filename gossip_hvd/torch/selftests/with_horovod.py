"""The checks of the self-test for PyTorch; each trains a model of one weight on every rank."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import torch

import gossip_hvd.torch as hvd

RATE = 0.5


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


def gpu(ranks: int, gpus: Sequence[str]) -> tuple[str, str]:
    """Try an all-reduce on GPUs; all ranks must call this.

    Args:
        ranks: the number of ranks on this machine.
        gpus: names of this machine's GPUs, from their driver.

    Returns:
        ``"ok"``, ``"none"`` (not tried) or ``"FAIL"``, and a sentence that says more.
    """
    if not torch.cuda.is_available():
        if torch.version.cuda and gpus:
            built = f"PyTorch for CUDA {torch.version.cuda}"
            return "FAIL", f"{built} cannot use {gpus[0]}: is the driver too old?"
        return "none", f"PyTorch {torch.__version__} sees no GPU; tensors on GPUs were not tried"
    name, cards = torch.cuda.get_device_name(0), torch.cuda.device_count()
    if not hvd.nccl_built():
        return "none", f"{name}; Horovod has no NCCL, so averages are copied through the host"
    if cards < ranks:
        return "none", f"{name}; NCCL takes one GPU a rank, and {ranks} ranks see {cards}"
    hvd.init(horovod_scope="world")
    torch.cuda.set_device(hvd.local_rank())
    own = torch.full((4,), float(hvd.rank()), device="cuda")
    mean, expected = float(hvd.allreduce(own, name="gpu")[0]), (hvd.size() - 1) / 2
    hvd.shutdown()
    if mean != expected:
        return "FAIL", f"{name}: the mean over ranks is {mean}, expected {expected}"
    return "ok", f"{name}, averaged by NCCL"


def _model(value: float, method: str) -> tuple[torch.nn.Linear, torch.optim.Optimizer]:
    """A model of one weight, and its distributed optimizer."""
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(model.weight, value)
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


def _allreduce() -> str:
    """Check that a step uses the mean gradient of all ranks."""
    model, optimizer = _model(1.0, "allreduce")
    _step(model, optimizer, float(hvd.rank()))
    expected = 1.0 - RATE * (hvd.size() - 1) / 2
    return "" if _weight(model) == expected else f"weight {_weight(model)}, expected {expected}"


def _crossover() -> str:
    """Check that gossip keeps the mean of all replicas."""
    model, optimizer = _model(float(hvd.node()), "crossover")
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

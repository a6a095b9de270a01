"""The calls and steps of Horovod's interface for PyTorch, and the steps of a DDP script."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from math import ceil
from typing import Any, NamedTuple

import torch
from torch import nn

from benchmarks.calls import SIZES, WARM_STEPS, Row


def calls(hvd: Any) -> Iterator[Row]:
    """Yield the collectives; ``hvd`` is Horovod's module or ours."""
    for label, (size, repeats) in SIZES.items():
        values, rows = torch.randn(size), torch.randn(max(size, hvd.size()))
        for kind, call in {
            "allreduce": partial(hvd.allreduce, values),
            "broadcast": partial(hvd.broadcast, values, 0),
            "allgather": partial(hvd.allgather, values),
            "alltoall": partial(hvd.alltoall, rows),
            "reducescatter": partial(hvd.reducescatter, rows),
        }.items():
            yield Row(f"{kind}, {label}", partial(call, name=f"{kind}.{size}"), repeats)
    half = torch.randn(25 << 20).half()
    yield Row("allreduce, 50 MB in float16", partial(hvd.allreduce, half, name="half"), 3)
    flag = torch.ones(1)
    yield Row("allreduce by Max, 1 value", partial(hvd.allreduce, flag, name="m", op=hvd.Max), 40)
    many = [torch.randn(1000) for _ in range(200)]
    yield Row("allreduce by Max, 4 kB", partial(hvd.allreduce, many[0], name="n", op=hvd.Max), 40)

    def all_at_once(begin: Callable[..., Any], tensors: list[torch.Tensor], name: str) -> None:
        for handle in [begin(one, name=f"{name}.{i}") for i, one in enumerate(tensors)]:
            hvd.synchronize(handle)

    for name, begin, tensors in (
        ("200 allreduce_async", hvd.allreduce_async, many),
        ("200 allreduce_async by Max", partial(hvd.allreduce_async, op=hvd.Max), many),
        ("200 broadcast_async", partial(hvd.broadcast_async, root_rank=0), many),
        ("8 allgather_async", hvd.allgather_async, many[:8]),
        ("200 allgather_async", hvd.allgather_async, many),
    ):
        yield Row(name, partial(all_at_once, begin, tensors, name), 20)
    yield Row("grouped_allreduce of 200", partial(hvd.grouped_allreduce, many, name="group"), 20)
    yield Row("grouped_allgather of 200", partial(hvd.grouped_allgather, many, name="rows"), 20)
    yield Row("barrier", hvd.barrier, 40)
    yield Row("broadcast_object", partial(hvd.broadcast_object, {"epoch": 3}), 40)
    scores = [{"id": i, "score": i / 7} for i in range(50_000)]
    yield Row("allgather_object, 50,000 rows", partial(hvd.allgather_object, scores), 3)


def broadcasts(hvd: Any) -> Iterator[Row]:
    """Yield the calls with which a script begins; each tensor differs in its first value."""

    def from_rank_0(model: nn.Module, firsts: list[torch.Tensor]) -> None:
        torch._foreach_add_(firsts, hvd.rank())
        hvd.broadcast_parameters(model.state_dict(), 0)

    for label, width, depth in (("1,000 tensors", 64, 500), ("100 MB", 1024, 25)):
        model = nn.Sequential(*(nn.Linear(width, width) for _ in range(depth)))
        firsts = [parameter.data.view(-1)[:1] for parameter in model.parameters()]
        yield Row(f"broadcast_parameters, {label}", partial(from_rank_0, model, firsts), 3)
        optimizer = torch.optim.SGD(model.parameters(), 1e-4, momentum=0.9)
        model(torch.ones(width)).sum().backward()
        optimizer.step()
        call = partial(hvd.broadcast_optimizer_state, optimizer, 0)
        yield Row(f"broadcast_optimizer_state, {label}", call, 3)


class Job(NamedTuple):
    """A model with its inputs and its optimizer.

    ``passes`` are accumulated in each step. Several ``steps`` are timed as one, since a median does
    not show work that is done in only a few of them.
    """

    model: nn.Module
    inputs: Callable[[], torch.Tensor]
    kind: type[torch.optim.Optimizer]
    repeats: int
    passes: int = 1
    steps: int = 1


def jobs() -> dict[str, Job]:
    """Return models whose steps are short, so that the library's own work shows."""
    rows, adam, sgd = partial(torch.randn, 32, 64), torch.optim.AdamW, torch.optim.SGD

    def stack(norm: Callable[[int], nn.Module], depth: int) -> nn.Module:
        return nn.Sequential(*(one for _ in range(depth) for one in (nn.Linear(64, 64), norm(64))))

    def tiny() -> nn.Module:
        return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def lookups(count: int, repeats: int, steps: int = 1) -> Job:
        table = nn.Sequential(nn.Embedding(count, 32, sparse=True), nn.Linear(32, 1))
        return Job(table, partial(torch.randint, count, (512,)), sgd, repeats, steps=steps)

    encoder = nn.TransformerEncoderLayer(128, 4, 256, batch_first=True)
    return {
        "4 tensors": Job(tiny(), rows, sgd, 100),
        "1,000 tensors": Job(stack(nn.LayerNorm, 250), rows, adam, 10),
        "four passes": Job(stack(nn.BatchNorm1d, 20), rows, sgd, 20, passes=4),
        "a sparse table of 64 MB": lookups(500_000, 40),
        "a transformer layer": Job(encoder, partial(torch.randn, 8, 32, 128), adam, 20),
        "4 tensors, mean of 128": Job(tiny(), rows, sgd, 1, steps=128),
        "a sparse table of 512 MB, mean of 128": lookups(4_000_000, 1, steps=128),
    }


def row_of(name: str, job: Job, model: nn.Module, optimizer: torch.optim.Optimizer) -> Row:
    """Return the row of a job's steps; DDP reduces only in a step's last pass."""

    def backward() -> None:
        model(job.inputs()).square().mean().backward()

    def train() -> None:
        for _ in range(job.steps):
            optimizer.zero_grad()
            for _ in range(job.passes - 1):
                with getattr(model, "no_sync", torch.enable_grad)():
                    backward()
            backward()
            optimizer.step()

    return Row(f"step, {name}", train, job.repeats, ceil(WARM_STEPS / job.steps), job.steps)


def steps(hvd: Any, options: dict[str, Any]) -> Iterator[Row]:
    """Yield the steps of ``DistributedOptimizer`` with these further options."""
    for name, job in jobs().items():
        optimizer = hvd.DistributedOptimizer(
            job.kind(job.model.parameters(), 1e-4),
            job.model.named_parameters(prefix=name),
            backward_passes_per_step=job.passes,
            **options,
        )
        hvd.broadcast_parameters(job.model.state_dict(), 0)
        yield row_of(name, job, job.model, optimizer)


def ddp_steps(attach: Callable[..., object] | None) -> Iterator[Row]:
    """Yield the steps of a DDP script, which may call ``attach``."""
    for name, job in jobs().items():
        model = nn.parallel.DistributedDataParallel(job.model)
        optimizer = job.kind(model.parameters(), 1e-4)
        if attach is not None:
            attach(model, optimizer)
        yield row_of(name, job, model, optimizer)

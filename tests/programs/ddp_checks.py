"""Checks of ``attach`` on real ranks, under torchrun or mpirun; it needs PyTorch only.

Arguments: a folder, then names of checks; by default all. Rank 0 prints a line for each.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import logging.handlers
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from pretended_nccl import pretended_nccl
from scripted import scripted
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import (
    fp16_compress_hook,
    fp16_compress_wrapper,
)
from torch.nn.parallel import DistributedDataParallel

from gossip_hvd import ConfigError
from gossip_hvd.auto.probing import TIMED_STEPS
from gossip_hvd.job import session
from gossip_hvd.job.ranks import node, node_size, nodes
from gossip_hvd.methods.registry import METHODS
from gossip_hvd.torch import ddp

FOLDER = Path(sys.argv[1])
CHECKS: dict[str, Callable[[], object]] = {}
GOSSIP = {"method": "crossover"}
RUNS: list[dict[str, Any]] = [
    *({"method": name} for name in METHODS if name not in ("schedule",)),
    *({"recipe": name} for name in ("accurate", "decentralized", "sparse")),
    *({"method": "crossover", "timing": timing} for timing in ("blocking", "delayed")),
    {"wire_dtype": "int8"},
]


def check(function: Callable[[], object]) -> Callable[[], object]:
    CHECKS[function.__name__] = function
    return function


class Net(torch.nn.Module):
    """With ``branches``, each rank uses other layers in each step, and nobody uses the last one."""

    def __init__(self, branches: bool = False, width: int = 16) -> None:
        super().__init__()
        self.first, self.norm = torch.nn.Linear(8, width), torch.nn.BatchNorm1d(width)
        self.middle = torch.nn.ModuleList(torch.nn.Linear(width, width) for _ in range(3))
        self.branches, self.calls = branches, 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls += self.branches
        x = self.norm(self.first(x).tanh())
        turn = [[0, 1], [1, 0], [1]][(self.calls + dist.get_rank()) % 3]
        for i in turn if self.branches else range(3):
            x = self.middle[i](x).tanh()
        return x


def made(wrap: Any = DistributedDataParallel, seed: int = 0, **net: Any) -> tuple[Any, Any]:
    torch.manual_seed(seed)
    model = wrap(Net(**net))
    return model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.9, weight_decay=0.01)


def batch(number: int) -> torch.Tensor:
    return torch.randn(
        6, 8, generator=torch.Generator().manual_seed(100 * number + dist.get_rank())
    )


def train(model: Any, optimizer: Any, steps: range = range(4), passes: int = 1) -> None:
    for step in steps:
        optimizer.zero_grad()
        for i in range(1, passes + 1):
            with model.no_sync() if i < passes else contextlib.nullcontext():
                loss = (model(batch(step * passes + i)) - 0.5).square().mean()
                if hasattr(optimizer, "gossip"):
                    optimizer.gossip.report_loss(loss)
                loss.backward()
        optimizer.step()


def flat(tensors: Any) -> torch.Tensor:
    whole = (t.full_tensor() if hasattr(t, "full_tensor") else t for t in tensors)
    return torch.cat([t.detach().double().flatten() for t in whole])


def of_ranks(tensors: Any) -> list[str]:
    every: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(every, hashlib.sha256(flat(tensors).numpy()).hexdigest()[:12])
    return every


def assert_close(ours: Any, theirs: Any) -> None:
    torch.testing.assert_close(
        flat(ours.parameters()), flat(theirs.parameters()), atol=2e-6, rtol=0
    )


@contextlib.contextmanager
def refused(text: str) -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"not refused: {text}")


@contextlib.contextmanager
def warned(text: str) -> Iterator[None]:
    handler, log = logging.handlers.BufferingHandler(100), logging.getLogger("gossip_hvd")
    log.addHandler(handler)
    yield
    log.removeHandler(handler)
    assert sum(text in one.getMessage() for one in handler.buffer) == (dist.get_rank() == 0)


@check
def bits() -> object:
    """The weights of every method; under mpirun those of ``DistributedOptimizer``."""
    found = []
    for options in RUNS:
        if "TORCHELASTIC_RUN_ID" in os.environ:
            model, optimizer = made()
            ddp.attach(model, optimizer, **options)
        else:
            from gossip_hvd.torch import DistributedOptimizer

            model, optimizer = made(lambda net: net)
            DistributedOptimizer(optimizer, model.named_parameters(), **options)
        train(model, optimizer)
        optimizer.gossip.drain()
        found.append(of_ranks(model.parameters()))
    return found


@check
def allreduce_is_ddp() -> None:
    for habit, net, passes in (
        ({}, {}, 1),
        ({"gradient_as_bucket_view": True}, {}, 3),
        ({"static_graph": True}, {}, 1),
        ({"find_unused_parameters": True}, {"branches": True, "width": 600}, 1),
        ({"find_unused_parameters": True}, {"branches": True}, 2),
    ):
        # Ranks begin with different weights, until DDP's broadcast.
        wrap = lambda net, habit=habit: DistributedDataParallel(net, **habit)  # noqa: E731
        theirs, ours = (made(wrap, dist.get_rank(), **net) for _ in range(2))
        gossip = ddp.attach(*ours, method="allreduce")
        train(*theirs, passes=passes)
        train(*ours, passes=passes)
        assert_close(ours[0], theirs[0])
        assert gossip.round == (4 if nodes() > 1 else 0)
        assert [p.grad is None for p in ours[0].parameters()] == [
            p.grad is None for p in theirs[0].parameters()
        ]


def sum_hook(state, bucket):
    return dist.all_reduce(bucket.buffer(), async_op=True).get_future().then(lambda f: f.value()[0])


@check
def auto_with_the_host_library_is_ddp() -> None:
    for habit, net, passes in (
        ({}, {"width": 1100}, 2),
        ({"find_unused_parameters": True}, {"branches": True}, 1),
    ):
        wrap = lambda net, habit=habit: DistributedDataParallel(net, **habit)  # noqa: E731
        theirs, ours = (made(wrap, dist.get_rank(), **net) for _ in range(2))
        with scripted({1: "host", 3: "allreduce", 4: "host"}):
            gossip, by_host = ddp.attach(*ours, method="auto"), []
            for step in range(6):
                before = gossip._model.engine.record.bytes_sent
                train(*ours, range(step, step + 1), passes)
                by_host.append(gossip._model.engine.record.bytes_sent - before < 1000)
        train(*theirs, range(6), passes)
        assert by_host[1:] == [True, True, False, True, True]
        assert_close(ours[0], theirs[0])
        assert [p.grad is None for p in ours[0].parameters()] == [
            p.grad is None for p in theirs[0].parameters()
        ]
    theirs, ours = made(), made()
    theirs[0].register_comm_hook(None, fp16_compress_hook)
    ours[0].register_comm_hook(None, fp16_compress_hook)
    with scripted({1: "host-fp16"}):
        ddp.attach(*ours, method="auto")
        for run in (theirs, ours):
            train(*run)
    torch.testing.assert_close(
        *(flat(m.parameters()) for m, _ in (ours, theirs)), atol=1e-3, rtol=0
    )
    assert all(torch.equal(p.grad, p.grad.half().float()) for p in ours[0].parameters())
    with scripted({0: "host-fp16"}):  # The sum of three such gradients is beyond fp16.
        model, optimizer = made(lambda net: net)
        ddp.attach(model, optimizer, method="auto")
        (30001 * model.first.bias).sum().backward()
        assert 0 < abs(model.first.bias.grad[0] - 30001) < 64, "it has travelled in fp16"
        optimizer.step()
    for hook in (sum_hook, fp16_compress_wrapper(sum_hook)):
        model, optimizer = made()
        model.register_comm_hook(None, hook)
        with refused("communication hook"):
            ddp.attach(model, optimizer, method="auto")


@check
def nccl_waits_for_sync_batch_norm_if_ranks_may_differ() -> None:
    for unused in (False, True):
        wrap = partial(DistributedDataParallel, find_unused_parameters=unused)
        model, optimizer = made(wrap, width=1100)
        model.module.add_module("synced", torch.nn.SyncBatchNorm(1, affine=False))  # never called
        begun: list[bool] = []
        with pretended_nccl(), scripted({0: "host"}):
            operations = ddp.attach(model, optimizer, method="auto")._training.reduction._operations
            train(model, optimizer, range(2))
            with mock.patch.object(operations, "_begin", wraps=operations._begin) as sums:
                model.module.first.bias.register_hook(lambda _, to=begun: to.append(sums.called))
                train(model, optimizer, range(1))
        assert begun == [not unused], (unused, begun)


@check
def loops_are_ddp() -> None:
    def two_views(model: Any, optimizer: Any) -> None:
        (model(batch(0)) - model(batch(1))).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()

    def rank_0_alone(model: Any, optimizer: Any) -> None:
        if dist.get_rank() == 0:
            with getattr(optimizer, "gossip", model).no_sync():
                model.module(batch(0)).sum().backward()

    def both_kinds_of_no_sync(model: Any, optimizer: Any) -> None:
        with getattr(optimizer, "gossip", model).no_sync(), model.no_sync():
            model(batch(0)).sum().backward()

    for habit in (two_views, rank_0_alone, both_kinds_of_no_sync):
        theirs, ours = made(), made()
        theirs[0].broadcast_buffers = False  # Older versions cannot run two views with it.
        ddp.attach(*ours, method="allreduce")
        for run in (theirs, ours):
            habit(*run)
            train(*run)
        assert_close(ours[0], theirs[0])


@check
def nodes_differ_until_the_average() -> None:
    wrap = lambda net: DistributedDataParallel(net, find_unused_parameters=True)  # noqa: E731
    model, optimizer = made(wrap, branches=True)
    gossip = ddp.attach(model, optimizer, timing="delayed")
    unused = model.module.middle[2].weight
    before = unused.detach().clone()
    train(model, optimizer)
    assert unused.grad is None
    assert torch.equal(unused, before)
    assert len(set(of_ranks(model.parameters()))) == nodes()
    # Buffers are broadcast inside the node only.
    seen: list[str] = []
    hook = model.module.register_forward_pre_hook(lambda m, _: seen.extend(of_ranks(m.buffers())))
    train(model, optimizer, range(1))
    hook.remove()
    assert len(set(seen)) == nodes()
    gossip.average_parameters()
    assert len(set(of_ranks(model.state_dict().values()))) == 1
    assert torch.equal(flat(copy.deepcopy(model).parameters()), flat(model.parameters()))


@check
def several_models_and_sparse_gradients() -> None:
    def run(attached: bool) -> torch.nn.Module:
        torch.manual_seed(0)
        parts = torch.nn.Embedding(9, 8, sparse=True), Net(), torch.nn.Linear(16, 1)
        table, body, head = map(DistributedDataParallel, parts)
        first = torch.optim.SGD(table.parameters(), 0.1)
        second = torch.optim.SGD([*body.parameters(), *head.parameters()], 0.1)
        if attached:
            ddp.attach(table, first, method="allreduce")
            ddp.attach([body, head], second, method="allreduce")
        for step in range(3):
            rows = torch.arange(3 + dist.get_rank()) + step
            head(body(table(rows))).square().mean().backward()
            for optimizer in (first, second):
                optimizer.step()
                optimizer.zero_grad()
        return torch.nn.ModuleList(parts)

    assert_close(run(True), run(False))


@check
def compiled() -> None:
    theirs, (model, optimizer) = made(), made()
    model = torch.compile(model, backend="aot_eager")
    ddp.attach(model, optimizer, method="allreduce")
    train(*theirs, passes=2)
    train(model, optimizer, passes=2)
    assert_close(model, theirs[0])


@check
def sharded() -> None:
    from torch.distributed import fsdp

    def shard(net: Net) -> Net:
        for part in (*net.middle, net):
            fsdp.fully_shard(part, mesh=mesh)
        return net

    if hasattr(fsdp, "fully_shard") and node_size() > 1:
        mesh = ddp.node_mesh("cpu")
        theirs, ours = made(), made(shard)
        gossip = ddp.attach(*ours, method="allreduce")
        train(*theirs)
        train(*ours)
        gossip.average_parameters()
        assert_close(ours[0], theirs[0])


@check
def broadcast_of_what_differs() -> None:
    model, optimizer = made()
    gossip, world = ddp.attach(model, optimizer, method="crossover"), session.current().world
    with torch.no_grad():
        model.module.first.bias.fill_(dist.get_rank())
    with mock.patch.object(world, "broadcast", wraps=world.broadcast) as send:
        gossip.broadcast_parameters(1)
    assert [call.args[0].size for call in send.call_args_list] == [16 * 4]
    assert model.module.first.bias.tolist() == [1] * 16


@check
def checkpoints() -> None:
    runs = [made(seed=seed) for seed in range(2)]
    first, second = (ddp.attach(*run, timing="delayed") for run in runs)
    assert first.restore(FOLDER / "saved") is None
    train(*runs[0])
    first.save_checkpoint(FOLDER / "saved", optimizer=runs[0][1], extra=node())
    assert second.restore(FOLDER / "saved", optimizer=runs[1][1]).extra == node()
    for run in runs:
        train(*run, range(4, 7))
    assert of_ranks(runs[0][0].parameters()) == of_ranks(runs[1][0].parameters())


@check
def checkpoints_of_several_optimizers() -> None:
    def run(folder: str, resumes_by: int | None = None, **options: Any) -> list[str]:
        """Two models, of which the first has several optimizers."""
        (model, _), (second, _) = made(), made()
        pairs = [(model, part) for part in model.module.children()] + [(second, second)]
        every = [torch.optim.Adam(part.parameters()) for _, part in pairs]
        gossips = [ddp.attach(m, one, **GOSSIP) for (m, _), one in zip(pairs, every, strict=True)]
        if resumes_by is not None:
            gossips[resumes_by].restore(FOLDER / folder, **options)
            assert [bool(one.state) for one in every].count(True) == (
                len(every) if folder == "all" else 1
            )
        for step in range(resumes_by is not None, 3):
            for one in (model, second):
                one.zero_grad()
                one(batch(step)).square().mean().backward()
            for one in every:
                one.step()
            if step == 0:
                gossips[0].save_checkpoint(FOLDER / "all")
                gossips[0].save_checkpoint(FOLDER / "one", optimizer=every[0])
        return of_ranks([*model.parameters(), *second.parameters()])

    assert run("all") == run("all", 0) == run("all", -1)
    run("all", -1, merge=True)
    with warned("holds 1 attached optimizers"):  # as those of earlier releases do
        run("one", 0)


@check
def mistakes() -> None:
    model, optimizer = made()
    with refused("timing"):
        ddp.attach(model, optimizer, timing="never", method="crossover")
    train(model, optimizer)  # It is still a plain DDP.
    assert len(set(of_ranks(model.parameters()))) == 1
    model, _ = made()
    optimizer = torch.optim.SGD(model.module.first.parameters(), 0.1)
    ddp.attach(model, optimizer, method="crossover")
    with warned("no attached optimizer has 'norm.weight'"):
        train(model, optimizer)
    model.load_state_dict(copy.deepcopy(model.state_dict()))  # This is no training.
    train(model, optimizer)
    with refused("optimizer that is not attached"):
        train(model, torch.optim.SGD(model.module.middle.parameters(), 0.1), range(2))
    model, optimizer = made()
    gossip = ddp.attach(model, optimizer, method="crossover")
    train(model, optimizer)
    gossip.average_parameters()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with refused("optimizer that is not attached"):
        train(model, optimizer, range(2))
    model, optimizer = made()
    model.module.unused = torch.nn.SyncBatchNorm(1, affine=False)  # DDP takes it on GPUs only.
    with warned("SyncBatchNorm waits for other nodes"):
        ddp.attach(model, optimizer, method="crossover")
    with refused("communication hook"):
        model.register_comm_hook(None, lambda state, bucket: None)
    with refused("join"), model.join():
        train(model, optimizer)
    with refused("before attach"):
        model._set_static_graph()


@check
def advice() -> None:
    """Messages and the manual advise what works under ``attach``."""
    import gossip_hvd.torch as hvd

    def accumulate(model: Any, optimizer: Any) -> None:
        for step in range(3):
            for part in range(2):
                model(batch(2 * step + part)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    theirs, ours = made(), made()
    with refused("whole number"):
        ddp.attach(*ours, backward_passes_per_step=0, method="crossover")
    gossip = ddp.attach(*ours, method="allreduce", backward_passes_per_step=2)
    for run in (theirs, ours):
        accumulate(*run)
    assert gossip.round == 3
    assert_close(ours[0], theirs[0])
    gossip.average_parameters()
    # Batch norm's statistics are those of all ranks' batches.
    net, every = ours[0].module, [None] * dist.get_world_size()
    dist.all_gather_object(every, batch(0))
    expected = copy.deepcopy(net)
    torch.optim.swa_utils.update_bn(every, expected)
    assert hvd.recalibrate_batch_norm is ddp.recalibrate_batch_norm
    ddp.recalibrate_batch_norm(net, [batch(0)])
    torch.testing.assert_close(flat(net.buffers()), flat(expected.buffers()), atol=1e-6, rtol=0)


def skipping_run(options: dict[str, Any], skip: str, skipped: int = 2) -> list[str]:
    """Node 0 skips a step, and all ranks all-reduce their loss; returns the weights' digests."""
    model, optimizer = made()
    gossip = ddp.attach(model, optimizer, **options)
    scaler = torch.amp.GradScaler("cpu") if skip == "scaler" else None
    for step in range(skipped + 2):
        optimizer.zero_grad()
        loss, skips = model(batch(step)).square().mean(), (step, node()) == (skipped, 0)
        if scaler:
            scaler.scale(loss * torch.inf if skips else loss).backward()
            scaler.step(optimizer)
            scaler.update()
        else:
            (loss * torch.inf if skips else loss).backward()
            if not skips:
                optimizer.step()
            elif skip == "announced":
                optimizer.zero_grad()
        if "TORCHELASTIC_RUN_ID" in os.environ:
            dist.all_reduce(loss.detach())
        else:
            from gossip_hvd.torch import allreduce

            allreduce(loss.detach())
    gossip.drain()
    assert gossip.round == skipped + 2
    assert flat(model.parameters()).isfinite().all()
    return of_ranks(model.parameters())


@check
def skipped_steps() -> None:
    """A collective of the program after a skipped step neither hangs nor changes the result."""
    with warned("the step counts as skipped"):
        assert skipping_run(GOSSIP, "silent") == skipping_run(GOSSIP, "announced")
        if hasattr(torch.amp, "GradScaler"):  # Older versions scale on GPUs only.
            assert len(set(skipping_run(GOSSIP, "scaler"))) <= nodes()
            skipping_run({"recipe": "sparse", "compression_ratio": "auto"}, "scaler", TIMED_STEPS)


@check
def skipped_step_of_a_trial() -> None:
    """While ``"auto"`` measures the link, a delayed round is waited for at once."""
    with warned("the step counts as skipped"):
        skipping_run({"recipe": "sparse", "compression_ratio": "auto"}, "silent", TIMED_STEPS)


@check
def late_step() -> None:
    """If a step does follow a round that ran in the background, a node's ranks stay equal."""
    model, optimizer = made()
    gossip = ddp.attach(model, optimizer, timing="blocking", method="crossover")
    model(batch(0)).square().mean().backward()
    with warned("the step counts as skipped"):
        for action in (optimizer.step, dist.barrier)[:: 1 if node() else -1]:
            action()
    train(model, optimizer, range(1))
    assert gossip.round == 2
    digests = of_ranks(model.parameters())
    assert len(set(digests[: node_size()])) == 1


@check
def clipped_short_steps_are_ddp() -> None:
    """An epoch ends with a step of fewer passes than ``backward_passes_per_step``."""

    def accumulate(limit: float | None, **options: Any) -> Any:
        model, optimizer = made()
        if options:
            ddp.attach(model, optimizer, backward_passes_per_step=3, **options)
        for number in range(15):
            model(batch(number)).square().mean().backward()
            if number % 5 in (2, 4):
                if limit:
                    torch.nn.utils.clip_grad_norm_(model.parameters(), limit)
                optimizer.step()
                optimizer.zero_grad()
        return model, optimizer

    with scripted({4: "allreduce"}):
        with warned("every backward pass averages, as under DDP"):
            clipped, _ = accumulate(0.25, method="auto")
        unclipped, optimizer = accumulate(None, method="auto")
    assert_close(clipped, accumulate(0.25)[0])
    assert_close(unclipped, accumulate(None)[0])
    assert optimizer.gossip.round == 6
    with warned("each rank's own gradient, where DDP gives it their mean"):
        accumulate(0.25, method="allreduce")


@check
def observed() -> None:
    ddp.observe(FOLDER / "observed")
    model, optimizer = made()
    ddp.attach(model, optimizer, method="crossover")
    train(model, optimizer)
    dist.barrier()
    assert any((FOLDER / "observed").iterdir())


@check
def imports() -> None:
    assert not any(map(sys.modules.get, ("horovod", "mpi4py")))


if __name__ == "__main__":
    if "TORCHELASTIC_RUN_ID" in os.environ:
        dist.init_process_group("gloo")
        ddp.init()
    else:
        from gossip_hvd.job.ranks import rank, size

        ddp.init()
        dist.init_process_group("gloo", f"file://{FOLDER}/store", rank=rank(), world_size=size())
    for name in sys.argv[2:] or CHECKS:
        result = CHECKS[name]()
        if dist.get_rank() == 0:
            print(f"{name}: {result or 'ok'}", flush=True)
    dist.barrier()
    dist.destroy_process_group()

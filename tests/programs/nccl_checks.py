"""Checks of the all-reduce's use of NCCL under ``attach``; start it by torchrun.

Arguments: a folder, then names of checks. Without a GPU, gloo and the stand-in take NCCL's place.
Each check trains once in that way and once on the CPU, where messages take this library's wire.
"""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from gpu.stand_in import a_card, offloading
from pretended_nccl import pretended_nccl
from scripted import scripted
from torch.nn.parallel import DistributedDataParallel

from gossip_hvd.allreduce import buckets
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.reduction import host_library

FOLDER, WIDTH = Path(sys.argv[1]), 128
COLLECTIVES = ("all_to_all_single", "all_reduce")
calls: Counter[str] = Counter()


class Net(torch.nn.Module):
    """Its layers are registered in the opposite order of their use; an embedding may come first."""

    def __init__(self, rows: int = 0) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.table = torch.nn.Embedding(rows, WIDTH) if rows else None

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = x if self.table is None else x + self.table.weight[:1]
        for layer in reversed(self.layers):
            x = layer(x).tanh()
        return x.square().mean()


class Run:
    def __init__(self, net: torch.nn.Module | None = None, **how) -> None:
        torch.manual_seed(0)
        self.model = DistributedDataParallel(net or Net(**how))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.5, momentum=0.9)
        self.gossip = ddp.attach(self.model, self.optimizer)
        self.calls: list[Counter[str]] = []

    def loss(self, step: int) -> torch.Tensor:
        data = torch.Generator().manual_seed(100 * step + dist.get_rank())
        return self.model(torch.randn(4, WIDTH, generator=data))

    def train(self, steps: range, factor: float = 1.0) -> Run:
        for step in steps:
            calls.clear()
            self.optimizer.zero_grad()
            (factor * self.loss(step)).backward()
            for parameter in self.model.parameters() if factor != 1 else ():
                parameter.grad /= factor
            self.optimizer.step()
            self.calls.append(calls.copy())
        return self

    @property
    def weights(self) -> torch.Tensor:
        return torch.cat([p.detach().flatten() for p in self.model.parameters()])

    def steps_with(self, collective: str) -> list[int]:
        return [step for step, counts in enumerate(self.calls) if counts[collective]]


@contextmanager
def counted():
    def counting(name, function):
        def call(*args, **kwargs):
            calls[name] += 1
            return function(*args, **kwargs)

        return call

    with ExitStack() as stack:
        for name in COLLECTIVES:
            stack.enter_context(mock.patch.object(dist, name, counting(name, getattr(dist, name))))
        scatter = counting("scatter", compat.reduce_scatter_flat)
        stack.enter_context(mock.patch.object(compat, "reduce_scatter_flat", scatter))
        yield


@contextmanager
def same_cuts_without_scatter():
    """Quantized bits depend on the parts, which are cut at the slices only with NCCL."""
    with (
        mock.patch.object(host_library, "has_nccl_for", return_value=True),
        mock.patch(
            "gossip_hvd.torch.core.reduction.scatter.SlicedTensors.names", return_value=set()
        ),
    ):
        yield


def compared(script, schedule=None) -> Run:
    """Return the script's run with NCCL, which must have the bits of its run without."""
    schedule = schedule or {0: "normalized-4"}
    with scripted(schedule), same_cuts_without_scatter():
        expected = script()
    with scripted(schedule), pretended_nccl(), a_card(), counted():
        found = script()
    assert torch.equal(found.weights, expected.weights)
    assert found.weights.isfinite().all()
    every = [torch.empty_like(found.weights) for _ in range(dist.get_world_size())]
    dist.all_gather(every, found.weights)
    assert all(torch.equal(one, found.weights) for one in every)
    return found


def collectives_overlap_with_backward() -> None:
    def script() -> Run:
        run = Run().train(range(4))
        last = run.model.module.layers[-1].weight
        last.register_hook(lambda _: early.append(stages_sent.call_count))
        stages_sent.reset_mock()
        before = run.gossip._model.engine.record.bytes_sent
        run.train(range(4, 5))
        sent.append(run.gossip._model.engine.record.bytes_sent - before)
        return run

    from gossip_hvd.allreduce.gpu_collectives import CollectiveStages

    early, sent, send = [], [], CollectiveStages.send
    with mock.patch.object(
        CollectiveStages, "send", autospec=True, side_effect=send
    ) as stages_sent:
        run = compared(script)
    assert run.steps_with("all_to_all_single") == [3, 4], run.calls
    assert 0 < early[1] < stages_sent.call_count, (early, stages_sent.call_count)
    assert 0.8 * sent[0] < sent[1] < 1.2 * sent[0], sent


def candidates_change() -> None:
    schedule = {0: "accurate-4", 5: "host", 6: "allreduce", 7: "normalized-4"}
    run = compared(lambda: Run().train(range(9)), schedule)
    assert run.steps_with("all_to_all_single") == [3, 4, 8], run.calls


def a_spike_is_repeated_exactly() -> None:
    run = compared(lambda: Run().train(range(4)).train(range(4, 5), 1e38).train(range(5, 7)))
    assert run.steps_with("all_to_all_single") == [3, 4, 6], run.calls


def a_backward_that_raises_is_repeated() -> None:
    def script() -> Run:
        run = Run().train(range(4))
        hook = run.model.module.layers[-1].weight.register_hook(lambda _: 1 / 0)
        try:
            run.loss(99).backward()
        except ZeroDivisionError:
            hook.remove()
        return run.train(range(4, 6))

    compared(script)


def a_backward_that_raises_leaves_nothing_behind() -> None:
    def script(*, raises: bool) -> Run:
        run = Run().train(range(2))
        hook = run.model.module.layers[-1].weight.register_hook(lambda _: 1 / (not raises) and None)
        with suppress(ZeroDivisionError), nullcontext() if raises else run.model.no_sync():
            run.optimizer.zero_grad(set_to_none=False)
            run.loss(99).backward()
        hook.remove()
        run.optimizer.zero_grad(set_to_none=False)
        run.loss(2).backward()
        run.optimizer.step()
        return run

    with scripted({0: "allreduce"}), pretended_nccl(), a_card():
        found, expected = script(raises=True), script(raises=False)
    assert torch.equal(found.weights, expected.weights)


def one_full_gpu_takes_all_to_the_wire() -> None:
    def script() -> Run:
        run = Run().train(range(4))
        with offloading(dist.get_rank() == 1):
            run.train(range(4, 6))
        return run.train(range(6, 8))

    run = compared(script)
    assert run.steps_with("all_to_all_single") == [3, 4, 7], run.calls


def empty_blocks_keep_the_wire() -> None:
    run = compared(lambda: Run(rows=1024).train(range(5)), {0: "accurate-4"})
    assert not run.steps_with("all_to_all_single"), run.calls


def a_resume_is_exact() -> None:
    def script() -> Run:
        run, folder = Run().train(range(4)), FOLDER / f"{len(folders)}"
        folders.append(folder)
        run.gossip.save_checkpoint(folder)
        run.train(range(4, 8))
        resumed = Run()
        resumed.gossip.restore(folder)
        assert torch.equal(resumed.train(range(4, 8)).weights, run.weights)
        return resumed

    folders: list[Path] = []
    compared(script)


def nodes_reduce_scatter() -> None:
    def script() -> Run:
        run = Run().train(range(4))
        run.model.module.layers[0].requires_grad_(False)  # The layout changes.
        return run.train(range(4, 7))

    run = compared(script, {0: "allreduce", 2: "normalized-4"})
    assert run.steps_with("scatter") == [0, 1, 2, 3, 5, 6], run.calls


def a_tensor_in_another_order_is_all_reduced() -> None:
    def script() -> Run:
        torch.manual_seed(0)
        weight = (net := Net()).layers[1].weight
        weight.data = weight.data.t()
        del net.layers[2:]
        del net.layers[0]
        return Run(net).train(range(3))

    assert not compared(script, {0: "allreduce"}).steps_with("scatter")


def main() -> None:
    dist.init_process_group("gloo")
    ddp.init()
    small = {"SMALLEST_PART": 1 << 14, "LARGE_IF_QUANTIZED": 1 << 14, "BUCKET": 1 << 16}
    with (
        mock.patch.multiple(buckets, **small),
        mock.patch("gossip_hvd.allreduce.slices.SMALLEST_SLICE", 1 << 14),
        mock.patch("gossip_hvd.buffer.layout.MIN_BUCKET", 1 << 16),
        mock.patch("gossip_hvd.job.batching.MAX_BATCH", 1),
    ):
        for name in sys.argv[2:]:
            globals()[name]()
            if not dist.get_rank():
                print(f"{name}: ok", flush=True)
    ddp.shutdown()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()

"""A rank of ``links.py``: trains a model as one contender, and times its steps at each rate."""

from __future__ import annotations

import math
import socket
import statistics
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from gpu import hosted, hosts
from gpu.gpt2 import Gpt2
from gpu.hosted import CUDA, DEVICE, World
from gpu.resnet import ResNet

WARM = 4
"""Steps that are not timed. DDP rebuilds its buckets in the second, and PowerSGD begins then."""

SECONDS, FEWEST, MOST = (4.0, 4, 40) if CUDA else (0.0, 2, 2)
"""The timed steps fill so many seconds, within these limits of their number."""

PATIENCE = 120 * hosts.SLOWER
"""After steps of so many seconds the default is timed even if its trials go on."""


# Models, with their optimizers and a function that draws a batch ----------------------------------


def gpt2(rows: int) -> tuple[nn.Module, Any, Callable]:
    """Its vocabulary is padded to a multiple of 64, and its words follow Zipf's law, as in text."""
    model = Gpt2(words=50304) if CUDA else Gpt2(32, 1)
    words, length = model.tokens.num_embeddings, 1024 if CUDA else 8

    def batch() -> tuple:
        text = words ** torch.rand(rows, length + 1, device=DEVICE)
        return ((text.long() - 1).clamp(0, words - 1),)

    return model, torch.optim.AdamW(model.parameters(), 1e-4, fused=CUDA or None), batch


def resnet50(rows: int) -> tuple[nn.Module, Any, Callable]:
    """An image is noise around the colour of its class, so that there is something to learn.

    Only the images have their channels last, since Horovod refuses gradients in that layout.
    """
    model = ResNet() if CUDA else ResNet(4, (1, 1))
    colours, side = torch.randn(1000, 1, 1, 3), 224 if CUDA else 16

    def batch() -> tuple:
        labels = torch.randint(1000, (rows,), device=DEVICE)
        images = torch.randn(rows, side, side, 3, device=DEVICE) + colours[labels]
        return images.permute(0, 3, 1, 2), labels

    return model, torch.optim.SGD(model.parameters(), 0.01, 0.9, fused=CUDA or None), batch


MODELS = {"gpt2": gpt2, "resnet50": resnet50}


# Contenders ---------------------------------------------------------------------------------------


def bf16_hook(group, bucket):
    """DDP refuses the hook under its own name without NCCL, though gloo can run it."""
    return default_hooks.bf16_compress_hook(group, bucket)


def torchft_hook(stream, bucket):
    """torchft's all-reduce in fp8, with a scale for each 1,024 values."""
    from torchft.collectives import allreduce_quantized

    values, done = bucket.buffer(), torch.futures.Future(devices=[DEVICE])
    whole = len(values) // 1024 * 1024
    parts = values[:whole].view(-1, 1024), values[whole:].view(1, -1)
    rows = [part for part in parts if part.numel()]
    allreduce_quantized(rows, dist.ReduceOp.AVG, dist.group.WORLD, stream)
    with stream:
        done.set_result(values)
    return done


def distribute(world: World, contender: str, model: nn.Module, optimizer: Any) -> tuple:
    """What to call for the loss, and the optimizer."""
    if contender == "alone":
        return model, optimizer
    if hvd := world.hvd:
        options = {"compression": hvd.Compression.fp16} if contender == "fp16" else world.options
        return model, hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    parallel = nn.parallel.DistributedDataParallel(
        model,
        gradient_as_bucket_view=True,
        broadcast_buffers=False,  # as under Horovod
    )
    if contender == "bf16":
        parallel.register_comm_hook(None, bf16_hook)
    elif contender == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, 4, start_powerSGD_iter=2)
        parallel.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    elif contender == "torchft":
        parallel.register_comm_hook(torch.Stream(device=DEVICE), torchft_hook)
    else:
        from gossip_hvd.torch import ddp

        ddp.attach(parallel, optimizer, **world.options)
    return parallel, optimizer


# Timing -------------------------------------------------------------------------------------------


def row(world: World, name: str, settings: dict) -> dict:
    contender, rate = name.split()
    if world.rank == 0 and float(rate):
        bed = hosts.the_testbed()
        for host in bed.hosts:
            bed.rate(host, f"{rate}gbit")
    places = world.gather(socket.gethostname())
    assert not float(rate) or len({*places}) == world.size, "the ranks are on one host"
    if contender == "link":
        return {"gbits": carried(world, float(rate))}
    earlier = torch.cuda.memory_allocated() if CUDA else 0  # Horovod's hooks keep old models alive.
    if CUDA:
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()
    torch.manual_seed(0)
    with DEVICE:
        model, optimizer, batch = MODELS[settings["model"]](settings["rows"])
    loss_of, optimizer = distribute(world, contender, model, optimizer)
    torch.manual_seed(1 + world.rank)
    gossip = getattr(optimizer, "gossip", None)
    step = stepper(loss_of, optimizer, batch, reports=contender.startswith("gossip_aga"))

    if world.options == {}:
        result = timed_when_settled(world, step, gossip, settings["steps"])
    else:
        result = times(world, timed(world, step, [step() for _ in range(WARM)]))
    result["peak"] = max(world.gather(torch.cuda.max_memory_allocated() - earlier if CUDA else 0))
    if gossip and settings["profiles"]:
        title = f"{settings['model']}-{rate}-{contender}"
        profile(step, Path(settings["profiles"]), title, saves=world.rank == 0)
    may_differ = contender in hosted.GOSSIP or not result.get("settled", True)
    if gossip and (may_differ or hosted.chose_gossip(gossip)):
        gossip.average_parameters()
    sums = world.gather(sum(float(p.detach().double().sum()) for p in model.parameters()))
    assert all(map(math.isfinite, sums)), "the weights are not finite"
    assert contender == "alone" or len({*sums}) == 1, "the ranks have different weights"
    return result


def stepper(
    loss_of: nn.Module, optimizer: Any, batch: Callable, *, reports: bool = False
) -> Callable[[], float]:
    mixed = CUDA and torch.cuda.get_device_capability() >= (8, 0)

    def step() -> float:
        start = time.perf_counter()
        optimizer.zero_grad()
        with torch.autocast(DEVICE.type, torch.bfloat16, enabled=mixed):
            loss = loss_of(*batch())
        if reports:
            optimizer.gossip.report_loss(loss)
        loss.backward()
        optimizer.step()
        loss.item()  # It waits for the whole step, since that is in the same stream.
        return time.perf_counter() - start

    return step


def timed(world: World, step: Callable[[], float], before: list[float]) -> list[float]:
    """The seconds of some more steps; all ranks take equally many."""
    count = max(world.gather(min(max(round(SECONDS / before[-1]), FEWEST), MOST)))
    return [step() for _ in range(count)]


def times(world: World, seconds: list[float]) -> dict:
    """The slowest rank's. The mean counts, since reviews and checks are part of a job's cost."""
    mean, median = max(world.gather((statistics.mean(seconds), statistics.median(seconds))))
    return {"mean": mean, "median": median}


def timed_when_settled(world: World, step: Callable[[], float], gossip: Any, earliest: int) -> dict:
    """Time the first series of steps after the ``earliest`` that has no step of a trial."""
    in_trials = []

    def watched() -> float:
        in_trials.append(gossip.choice is None or gossip._model.tuner.awaits_review)
        return step()

    before = [step() for _ in range(WARM)]
    while True:
        in_trials.clear()
        seconds = timed(world, watched, before)
        settled = not any(world.gather(any(in_trials) or gossip._model.tuner.awaits_review))
        if (settled and len(before) >= earliest) or max(world.gather(sum(before))) > PATIENCE:
            break
        before += seconds
    result = {"settled": settled, "steps": len(before), "seconds": sum(before)}
    if choice := gossip.choice:
        result |= {"chose": choice.exchange, "baseline": choice.baseline}
    return result | times(world, seconds)


def carried(world: World, rate: float) -> float:
    """The Gbit/s that each host sends in a large all-reduce of the host library."""
    size = int(6e6 * (rate or 25)) if CUDA else 1 << 16  # about 0.2 s between two hosts
    values, seconds = torch.zeros(size, device=DEVICE), []
    for _ in range(3):
        start = time.perf_counter()
        dist.all_reduce(values)
        values[0].item()
        seconds.append(time.perf_counter() - start)
    return 2 * (world.size - 1) / world.size * 32e-9 * size / statistics.median(seconds)


def profile(step: Callable[[], float], folder: Path, title: str, *, saves: bool) -> None:
    """Trace three more steps, and add their longest operations to one file of all rows."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        with torch.profiler.profile() as found:
            for _ in range(3):
                step()
    if saves:
        found.export_chrome_trace(f"{folder / f'trace-{title}.json.gz'}")
        with (folder / "profiles.txt").open("a", encoding="utf-8") as file:
            for key in ("self_device_time_total",) * CUDA + ("self_cpu_time_total",):
                longest = found.key_averages().table(sort_by=key, row_limit=25)
                print(f"{title}, three steps, by {key}\n{longest}", file=file)


if __name__ == "__main__":
    torch.backends.cudnn.benchmark = True
    hosted.serve(row)

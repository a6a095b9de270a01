"""Trains ResNet-50 on ImageNet, or on any folder with train/CLASS and val/CLASS.

    horovodrun -np 32 -H a:8,b:8,c:8,d:8 python examples/resnet50.py /data/imagenet --paper pga
    horovodrun -np 2 python examples/resnet50.py --paper crossover --small

README.md beside this file lists the papers' experiments. Without ``--paper`` it has the usual
recipe: 90 epochs of SGD with momentum, and a rate of 0.1 for every 256 images of a step that warms
up for 5 epochs and falls tenfold after 30, 60 and 80. The same command continues a stopped run.

``--network torchvision`` trains ``torchvision.models.resnet50``. The default is the same network
from the extra ``transformers``, which fits every build of PyTorch: the default index's torchvision
cannot be imported beside the CPU build.
"""

from __future__ import annotations

import argparse
import random
from itertools import islice
from pathlib import Path

import devices
import numpy as np
import presets
import torch
from images import Images, train_and_test
from progress import InputMeter, Progress, throughput
from torch.nn import functional
from torch_input import Input

import gossip_hvd.torch as hvd  # was: import horovod.torch as hvd
from gossip_hvd.torch.large_batch import LARS

BATCHES_FOR_BATCH_NORM = 50
NETWORKS = ("transformers", "torchvision")
SMALL = {"embedding_size": 32, "hidden_sizes": [64, 128], "depths": [1, 1]}


def resnet50(library: str, classes: list[str], small: bool = False) -> torch.nn.Module:
    """Return a new network, in which every block begins as its shortcut."""
    if library == "torchvision" and not small:
        from torchvision import models

        return models.resnet50(num_classes=len(classes), zero_init_residual=True)
    from transformers import ResNetConfig, ResNetForImageClassification

    config = ResNetConfig(id2label=dict(enumerate(classes)), **(SMALL if small else {}))
    model = ResNetForImageClassification(config)
    for stage in model.resnet.encoder.stages:
        for block in stage.layers:
            torch.nn.init.zeros_(block.layer[-1].normalization.weight)
    return model


def scores(model: torch.nn.Module, images: torch.Tensor) -> torch.Tensor:
    """Return the score of each class for each image, in float32."""
    with devices.mixed_precision(images.device):
        found = model(images)
    return getattr(found, "logits", found).float()


def save(model: torch.nn.Module, folder: Path) -> None:
    """Save the network as its library does."""
    if hasattr(model, "save_pretrained"):
        model.save_pretrained(folder)
    else:
        folder.mkdir(parents=True, exist_ok=True)
        torch.save(model.state_dict(), folder / "resnet50.pth")


@torch.no_grad()
def accuracy(model: torch.nn.Module, test: Images, batches: Input) -> float:
    """Return the fraction of all ranks' test images that the model classifies correctly."""
    model.eval()
    progress = Progress("testing, image", len(test.files[:: hvd.size()]), hvd.rank() == 0)
    right = 0
    for images, labels in batches.each_once(test):
        right += (scores(model, images).argmax(1) == labels).sum()
        progress.advance(len(labels))
    model.train()
    return sum(hvd.allgather_object(int(right))) / len(test)


def optimizer_for(model: torch.nn.Module, schedule: presets.Schedule) -> torch.optim.Optimizer:
    """Return the distributed optimizer of an experiment."""
    if schedule.uses_lars:
        optimizer = LARS(model.parameters(), schedule.rate)
    else:
        optimizer = torch.optim.SGD(model.parameters(), schedule.rate, 0.9, weight_decay=1e-4)
    options = {"backward_passes_per_step": schedule.passes, **schedule.gossip}
    return hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)


def follow_schedule(
    optimizer: torch.optim.Optimizer, schedule: presets.Schedule, step: int
) -> None:
    """Set the learning rate and the weight decay of a step, counted from 1."""
    factor = schedule.factor(step)
    optimizer.param_groups[0]["lr"] = schedule.rate * factor
    if schedule.uses_lars:
        optimizer.param_groups[0]["weight_decay"] = 5e-5 * factor


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--network", choices=NETWORKS, default=NETWORKS[0], help="whose ResNet-50")
    args = presets.parse(parser, "resnet50")
    hvd.init(node_size=args.group_size)
    for seed in (random.seed, np.random.seed, torch.manual_seed):
        seed(presets.seed_of_rank(args.seed, hvd.rank()))
    device = devices.torch_device(hvd.local_rank())
    torch.backends.cudnn.benchmark = True
    if args.workers is None:
        args.workers = presets.spare_cores(hvd.allgather_object)
    if is_first := hvd.rank() == 0:
        presets.note_two_nodes(args, hvd.nodes())
    train, test = train_and_test(args, shown=is_first)
    schedule = presets.Schedule(args, hvd.size(), len(train))

    model = resnet50(args.network, train.classes, args.small).to(device)
    optimizer = optimizer_for(model, schedule)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    found = hvd.restore(args.output, model=model, optimizer=optimizer)
    done = {"epoch": -1, "seconds": 0.0} | (found.extra if found else {})
    if found and is_first:
        print(f"Resuming {args.output} after {done['epoch'] + 1} epochs.", flush=True)

    loader = Input(args, device)
    epochs = loader.epochs(train, done["epoch"] + 1)
    for epoch in range(done["epoch"] + 1, args.epochs):
        of_epoch, meter = next(epochs), InputMeter(args.batch)
        progress = Progress(f"epoch {epoch + 1}, batch", schedule.steps * schedule.passes, is_first)
        batches = progress.over(meter.timed(of_epoch))
        for step in range(1, schedule.steps + 1):
            follow_schedule(optimizer, schedule, epoch * schedule.steps + step)
            optimizer.zero_grad()
            for images, labels in islice(batches, schedule.passes):
                pair = scores(model, images), labels
                loss = functional.cross_entropy(*pair, label_smoothing=args.smoothing)
                optimizer.gossip.report_loss(loss)  # Gossip-AGA adapts its period to it.
                (loss / schedule.passes).backward()
            optimizer.step()
        last_loss = loss.item()  # This waits for the GPU, so the reading has all of its work.
        reading = meter.reading()
        done = {"epoch": epoch, "seconds": done["seconds"] + reading.seconds}
        speed = throughput(hvd.allgather_object(reading), "images")
        of_replicas = accuracy(model, test, loader)
        hvd.save_checkpoint(args.output, model=model, optimizer=optimizer, extra=done)
        if is_first:
            quality = f"loss {last_loss:.3f}, top-1 {of_replicas:.1%}"
            print(f"epoch {epoch + 1}: {quality}, {speed}", flush=True)

    hvd.average_parameters(model)
    hvd.recalibrate_batch_norm(model, islice(next(epochs), BATCHES_FOR_BATCH_NORM), device)
    merged = accuracy(model, test, loader)
    if is_first:
        save(model, args.output / "merged")
        presets.print_result(args, merged, done["seconds"], args.output / "merged")
    hvd.shutdown()


if __name__ == "__main__":
    main()

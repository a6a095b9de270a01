"""Trains ResNet-50 on ImageNet, or on any folder with train/CLASS and val/CLASS.

    horovodrun -np 16 -H a:8,b:8 python examples/resnet50.py /data/imagenet --paper pga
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
import time
from collections.abc import Iterable, Iterator
from itertools import count, islice
from pathlib import Path

import presets
import torch
from images import Images, train_and_test
from torch.nn import functional
from torch.utils.data import DataLoader, DistributedSampler

import gossip_hvd.torch as hvd  # was: import horovod.torch as hvd
from gossip_hvd.torch.large_batch import LARS
from gossip_hvd.torch.shuffle import RingShuffledDataset

BATCHES_FOR_BATCH_NORM = 50
NETWORKS = ("transformers", "torchvision")
SMALL = {"embedding_size": 32, "hidden_sizes": [64, 128], "depths": [1, 1]}


def epochs_of(train: Images, args: argparse.Namespace, first: int) -> Iterator[Iterable]:
    """Yield this rank's batches for each epoch from the first on, and once more."""
    if args.ring:
        shard = train.shard((hvd.rank() + first) % hvd.size(), hvd.size())
        ring = RingShuffledDataset(*map(torch.from_numpy, shard), batch_size=args.batch)
        ring.epoch = first - 1
        del shard
        for _ in range(first, args.epochs):
            yield ((torch.from_numpy(train.cropped(x.numpy())), y) for x, y in ring)
    sampler = DistributedSampler(train, hvd.size(), hvd.rank())
    for epoch in count(args.epochs if args.ring else first):
        sampler.set_epoch(epoch)
        yield DataLoader(
            train, args.batch, sampler=sampler, num_workers=args.workers, drop_last=True
        )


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
    """Return the score of each class for each image."""
    found = model(images)
    return getattr(found, "logits", found)


def save(model: torch.nn.Module, folder: Path) -> None:
    """Save the network as its library does."""
    if hasattr(model, "save_pretrained"):
        model.save_pretrained(folder)
    else:
        folder.mkdir(parents=True, exist_ok=True)
        torch.save(model.state_dict(), folder / "resnet50.pth")


@torch.no_grad()
def accuracy(model: torch.nn.Module, test: DataLoader, device: torch.device) -> float:
    """Return the fraction of all ranks' test images that the model classifies correctly."""
    model.eval()
    right = sum(int((scores(model, x.to(device)).argmax(1).cpu() == y).sum()) for x, y in test)
    model.train()
    return int(hvd.allreduce(torch.tensor(right), op=hvd.Sum)) / len(test.dataset)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--network", choices=NETWORKS, default=NETWORKS[0], help="whose ResNet-50")
    args = presets.parse(parser, "resnet50")
    hvd.init(node_size=args.group_size)
    random.seed(hvd.rank())
    torch.manual_seed(hvd.rank())
    device = torch.device(f"cuda:{hvd.local_rank()}" if torch.cuda.is_available() else "cpu")
    if device.type == "cuda":
        torch.cuda.set_device(device)
    in_16_bits = bool(args.paper) and device.type == "cuda"
    in_16_bits = in_16_bits and torch.cuda.get_device_capability() >= (8, 0)
    train, tested = train_and_test(args)
    each_once = range(hvd.rank(), len(tested), hvd.size())
    test = DataLoader(tested, args.batch, sampler=each_once, num_workers=args.workers)
    schedule = presets.Schedule(args, hvd.size(), len(train))

    model = resnet50(args.network, train.classes, args.small).to(device)
    if schedule.uses_lars:
        optimizer = LARS(model.parameters(), schedule.rate)
    else:
        optimizer = torch.optim.SGD(model.parameters(), schedule.rate, 0.9, weight_decay=1e-4)
    options = {"backward_passes_per_step": schedule.passes, **schedule.gossip}
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    found = hvd.restore(args.output, model=model, optimizer=optimizer)
    done = {"epoch": -1, "seconds": 0.0} | (found.extra if found else {})
    if found and hvd.rank() == 0:
        print(f"Resuming {args.output} after {done['epoch'] + 1} epochs.", flush=True)

    epochs = epochs_of(train, args, done["epoch"] + 1)
    for epoch in range(done["epoch"] + 1, args.epochs):
        batches, began = iter(next(epochs)), time.monotonic()
        for step in range(1, schedule.steps + 1):
            factor = schedule.factor(epoch * schedule.steps + step)
            optimizer.param_groups[0]["lr"] = schedule.rate * factor
            if schedule.uses_lars:
                optimizer.param_groups[0]["weight_decay"] = 5e-5 * factor
            optimizer.zero_grad()
            for images, labels in islice(batches, schedule.passes):
                with torch.autocast(device.type, torch.bfloat16, enabled=in_16_bits):
                    pair = scores(model, images.to(device)), labels.to(device)
                    loss = functional.cross_entropy(*pair, label_smoothing=args.smoothing)
                optimizer.gossip.report_loss(loss)  # Gossip-AGA adapts its period to it.
                (loss / schedule.passes).backward()
            optimizer.step()
        done = {"epoch": epoch, "seconds": done["seconds"] + time.monotonic() - began}
        of_replicas = accuracy(model, test, device)
        hvd.save_checkpoint(args.output, model=model, optimizer=optimizer, extra=done)
        if hvd.rank() == 0:
            print(f"epoch {epoch + 1}: loss {loss.item():.3f}, top-1 {of_replicas:.1%}", flush=True)

    hvd.average_parameters(model)
    hvd.recalibrate_batch_norm(model, islice(next(epochs), BATCHES_FOR_BATCH_NORM), device)
    merged = accuracy(model, test, device)
    if hvd.rank() == 0:
        save(model, args.output / "merged")
        presets.print_result(args, merged, done["seconds"], args.output / "merged")
    hvd.shutdown()


if __name__ == "__main__":
    main()

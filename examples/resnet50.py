"""Trains ResNet-50 on ImageNet, or on any folder with train/CLASS and val/CLASS.

    horovodrun -np 16 -H a:8,b:8 python examples/resnet50.py /data/imagenet

The usual recipe: 90 epochs of SGD with momentum, a rate of 0.1 for every 256 images of a step that
warms up for 5 epochs and falls tenfold after 30, 60 and 80, random crops and flips. The same
command continues a run that was stopped.

``--network torchvision`` trains ``torchvision.models.resnet50``. The default is the same network
from the extra ``transformers``, which fits every build of PyTorch: the default index's torchvision
cannot be imported beside the CPU build.
"""

from __future__ import annotations

import argparse
import random
from itertools import islice
from pathlib import Path

import torch
from images import Images
from torch.nn import functional
from torch.utils.data import DataLoader, DistributedSampler

import gossip_hvd.torch as hvd  # was: import horovod.torch as hvd

BATCHES_FOR_BATCH_NORM = 50
NETWORKS = ("transformers", "torchvision")


def options() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("data", type=Path, help="the folder of train and val")
    parser.add_argument("--method", default="crossover", help="allreduce, to compare (crossover)")
    parser.add_argument("--network", choices=NETWORKS, default=NETWORKS[0], help="whose ResNet-50")
    parser.add_argument("--epochs", type=int, default=90, help="the schedule follows them (90)")
    parser.add_argument("--batch", type=int, default=32, help="images of a rank in a step (32)")
    parser.add_argument("--pixels", type=int, default=224, help="width of an image (224)")
    parser.add_argument("--workers", type=int, default=4, help="loading processes of a rank (4)")
    parser.add_argument("--output", type=Path, default="runs/resnet50", help="(runs/resnet50)")
    return parser


def loaders(args: argparse.Namespace) -> tuple[DataLoader, DataLoader]:
    """Return this rank's share of the images for training and for the test."""
    train = Images(args.data / "train", args.pixels, varied=True)
    test = Images(args.data / "val", args.pixels, varied=False)
    if not train or not test:
        options().error(f"{args.data} must have images in train/CLASS and in val/CLASS")
    if train.classes != test.classes:
        options().error("train and val must have the same folders, one for each class")
    if len(train) < args.batch * hvd.size():
        options().error(f"{len(train)} images are fewer than one step takes; lower --batch")
    shuffled = DistributedSampler(train, hvd.size(), hvd.rank())
    each_once = range(hvd.rank(), len(test), hvd.size())
    return (
        DataLoader(train, args.batch, sampler=shuffled, num_workers=args.workers, drop_last=True),
        DataLoader(test, args.batch, sampler=each_once, num_workers=args.workers),
    )


def resnet50(library: str, classes: list[str]) -> torch.nn.Module:
    """Return a new network, in which every block begins as its shortcut."""
    if library == "torchvision":
        from torchvision import models

        return models.resnet50(num_classes=len(classes), zero_init_residual=True)
    from transformers import ResNetConfig, ResNetForImageClassification

    model = ResNetForImageClassification(ResNetConfig(id2label=dict(enumerate(classes))))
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


def rate(done: float, images: int) -> float:
    """Return the learning rate when a fraction of the run is done, for so many images a step."""
    epoch = 90 * done
    return 0.1 * images / 256 * min(1, epoch / 5) * 0.1 ** sum(epoch > e for e in (30, 60, 80))


@torch.no_grad()
def accuracy(model: torch.nn.Module, test: DataLoader, device: torch.device) -> float:
    """Return the fraction of all ranks' test images that the model classifies correctly."""
    model.eval()
    right = sum(int((scores(model, x.to(device)).argmax(1).cpu() == y).sum()) for x, y in test)
    model.train()
    return int(hvd.allreduce(torch.tensor(right), op=hvd.Sum)) / len(test.dataset)


def main() -> None:
    args = options().parse_args()
    hvd.init()
    random.seed(hvd.rank())
    torch.manual_seed(hvd.rank())
    device = torch.device(f"cuda:{hvd.local_rank()}" if torch.cuda.is_available() else "cpu")
    if device.type == "cuda":
        torch.cuda.set_device(device)
    train, test = loaders(args)

    model = resnet50(args.network, train.dataset.classes).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=1e-4)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), method=args.method)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    found = hvd.restore(args.output, model=model, optimizer=optimizer)

    for epoch in range(found.extra["epoch"] + 1 if found else 0, args.epochs):
        train.sampler.set_epoch(epoch)
        for step, (images, labels) in enumerate(train, start=1):
            done = (epoch + step / len(train)) / args.epochs
            optimizer.param_groups[0]["lr"] = rate(done, args.batch * hvd.size())
            optimizer.zero_grad()
            loss = functional.cross_entropy(scores(model, images.to(device)), labels.to(device))
            loss.backward()
            optimizer.step()
        of_replicas = accuracy(model, test, device)
        hvd.save_checkpoint(args.output, model=model, optimizer=optimizer, extra={"epoch": epoch})
        if hvd.rank() == 0:
            print(f"epoch {epoch + 1}: loss {loss.item():.3f}, top-1 {of_replicas:.1%}", flush=True)

    hvd.average_parameters(model)
    hvd.recalibrate_batch_norm(model, islice(train, BATCHES_FOR_BATCH_NORM), device)
    merged = accuracy(model, test, device)
    if hvd.rank() == 0:
        save(model, args.output / "merged")
        print(f"The merged model, top-1 {merged:.1%}, is in {args.output / 'merged'}.")
    hvd.shutdown()


if __name__ == "__main__":
    main()

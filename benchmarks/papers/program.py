"""One rank of ``benchmarks.papers``: trains a ResNet-8 on Fashion-MNIST, once for each entrant.

Its argument is a JSON object with the entrants' names, which share a library, the file for their
runs, and the settings. Models are copied during training and tested afterwards, off the clock.
"""

from __future__ import annotations

import copy
import json
import math
import sys
import time
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.papers.entrants import BATCH, DATA, ENTRANTS, LEARNING_RATE, Entrant

TESTED_AT = 0.1, 0.2, 0.35, 0.5, 0.6, 0.7, 0.75, 0.8, 0.85, 0.9, 0.95, 1.0
WARM_UP = 0.05


def mapped(name: str) -> Tensor:
    """Return one of the data set's arrays."""
    return torch.from_numpy(np.load(DATA / f"{name}.npy", mmap_mode="c"))


def convolution(inputs: int, outputs: int, size: int = 3, stride: int = 1) -> nn.Module:
    """Return a convolution with batch norm."""
    layer = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))


class Block(nn.Module):
    """A residual block, which halves the image if it doubles the channels."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.first = convolution(inputs, outputs, stride=stride)
        self.second = convolution(outputs, outputs)
        self.shortcut = convolution(inputs, outputs, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, x: Tensor) -> Tensor:
        """Add the two convolutions' output to their input."""
        return torch.relu(self.second(self.first(x).relu()) + self.shortcut(x))


def resnet8() -> nn.Module:
    """Return a ResNet with 78,000 weights, whose stem quarters the image as ResNet-50's does."""
    blocks = Block(16, 16), Block(16, 32), Block(32, 64)
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)
    return nn.Sequential(convolution(1, 16, 7, 4), nn.ReLU(), *blocks, *head)


def batches(hvd: Any, rows: int, seed: int) -> Iterator[Tensor]:
    """Yield the indices of this rank's batches, epoch after epoch."""
    generator = torch.Generator().manual_seed(seed)
    whole = rows - rows % (BATCH * hvd.size())
    while True:
        order = torch.randperm(rows, generator=generator)[:whole]
        yield from order.view(-1, hvd.size(), BATCH)[:, hvd.rank()]


@torch.no_grad()
def accuracy_of_mean(hvd: Any, state: dict[str, Tensor]) -> float:
    """Return the test accuracy of the mean of all ranks' weights and batch norm statistics."""
    floats = [tensor for tensor in state.values() if tensor.is_floating_point()]
    mean = hvd.allreduce(nn.utils.parameters_to_vector(floats))
    nn.utils.vector_to_parameters(mean, floats)
    model = resnet8().eval()
    model.load_state_dict(state)
    labels, mine = mapped("test_labels"), slice(hvd.rank(), None, hvd.size())
    images = mapped("test_inputs")[mine, None]
    found = torch.cat([model(part).argmax(1) for part in images.split(125)])
    right = (found == labels[mine]).sum()
    return int(hvd.allreduce(right, op=hvd.Sum)) / len(labels)


def train(hvd: Any, entrant: Entrant, seed: int, steps: int) -> dict[str, list[float]]:
    """Train once; return the seconds and the test accuracy at each part in ``TESTED_AT``."""
    images, labels = mapped("inputs")[:, None], mapped("labels")
    torch.manual_seed(seed)
    model = resnet8()
    options = {**entrant.options, "seed": seed} if entrant.baseline else dict(entrant.options)
    options["compression"] = getattr(hvd.Compression, options.get("compression", "none"))
    sgd = torch.optim.SGD(model.parameters(), LEARNING_RATE, momentum=0.9, weight_decay=5e-4)
    tested = {math.ceil(part * steps) for part in TESTED_AT}
    seconds, states = [], []

    hvd.barrier()
    began = time.perf_counter()
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), **options)
    for step, rows in zip(range(1, steps + 1), batches(hvd, len(labels), seed), strict=False):
        factor = min(1, step / steps / WARM_UP) * (1 + math.cos(math.pi * step / steps)) / 2
        optimizer.param_groups[0]["lr"] = LEARNING_RATE * factor
        optimizer.zero_grad()
        loss: Any = nn.functional.cross_entropy(model(images[rows]), labels[rows])
        if options.get("method") == "gossip_aga":
            optimizer.gossip.report_loss(loss)
        loss.backward()
        optimizer.step()
        if entrant.baseline and step == steps:
            hvd.average_parameters(model)
            optimizer.gossip.close()
        if step in tested:
            seconds.append(round(time.perf_counter() - began, 2))
            states.append(copy.deepcopy(model.state_dict()))
    return {"seconds": seconds, "accuracy": [accuracy_of_mean(hvd, state) for state in states]}


def main(names: list[str], file: str, **settings: Any) -> None:
    """Train each entrant, and append its run to the file."""
    hvd = import_module(ENTRANTS[names[0]].library)
    hvd.init()
    torch.optim.SGD([torch.zeros(1)], 0.1)  # The first optimizer imports for seconds.
    for name in names:
        curve = train(hvd, ENTRANTS[name], settings["seed"], settings["steps"])
        if hvd.rank() == 0:
            with Path(file).open("a", encoding="utf-8") as runs:
                print(json.dumps({"entrant": name, **settings, **curve}), file=runs)
            print(f"{name}: {curve['accuracy'][-1]:.2%} in {curve['seconds'][-1]} s", flush=True)
    hvd.shutdown()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))

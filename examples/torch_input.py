"""PyTorch's input pipeline: workers decode and crop, and the device normalizes.

Batches travel as bytes in pinned memory, so the host does not wait for their copies.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Iterator
from itertools import count

import numpy as np
import torch
from images import OFFSET, SCALE, Images
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import gossip_hvd.torch as hvd
from gossip_hvd.torch.shuffle import RingShuffledDataset

Batch = tuple[torch.Tensor, torch.Tensor]


class Crops(Dataset):
    """Pairs of an image's crop, as bytes with channels last, and its class."""

    def __init__(self, images: Images) -> None:
        self.images = images

    def __len__(self) -> int:
        return len(self.images)

    def __getitem__(self, index: int) -> tuple[np.ndarray, int]:
        return self.images.crop(index), self.images.files[index][1]


class Input:
    """Makes this rank's batches on its device: normalized images, channels first, and classes."""

    def __init__(self, args: argparse.Namespace, device: torch.device) -> None:
        self._args, self._device, self._pins = args, device, device.type == "cuda"
        self._scale, self._offset = (torch.from_numpy(one).to(device) for one in (SCALE, OFFSET))

    def epochs(self, train: Images, first: int) -> Iterator[Iterator[Batch]]:
        """Yield the batches of each epoch from the first on, and then of any further ones."""
        args = self._args
        if args.ring and first < args.epochs:
            ring = self._ring(train, first)
            for _ in range(first, args.epochs):
                yield self._normalized(self._cropped(train, ring))
        sampler = DistributedSampler(train, hvd.size(), hvd.rank(), seed=args.seed)
        loader = self._loader(train, sampler, drop_last=True, persistent_workers=args.workers > 0)
        for epoch in count(args.epochs if args.ring else first):
            sampler.set_epoch(epoch)
            yield self._normalized(self._uploaded(loader))

    def each_once(self, test: Images) -> Iterator[Batch]:
        """Return batches in which all ranks together have every image once."""
        loader = self._loader(test, range(hvd.rank(), len(test), hvd.size()))
        return self._normalized(self._uploaded(loader))

    def _loader(self, images: Images, sampler: Iterable[int], **options: bool) -> DataLoader:
        return DataLoader(
            Crops(images),
            self._args.batch,
            sampler=sampler,
            num_workers=self._args.workers,
            pin_memory=self._pins,
            **options,
        )

    def _ring(self, train: Images, first: int) -> DataLoader:
        """Load the shard that the ring would have brought here before the epoch ``first``."""
        args, number = self._args, (hvd.rank() + first) % hvd.size()
        shard = train.shard(number, hvd.size(), args.workers, hvd.barrier, hvd.rank() == 0)
        tensors = map(torch.from_numpy, shard)
        ring = RingShuffledDataset(*tensors, batch_size=args.batch, seed=args.seed)
        ring.epoch = first - 1
        return DataLoader(ring, batch_size=None, pin_memory=self._pins)

    def _uploaded(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        for images, labels in batches:
            yield self._upload(images), self._upload(labels)

    def _upload(self, tensor: torch.Tensor) -> torch.Tensor:
        pinned = tensor.pin_memory() if self._pins else tensor
        return pinned.to(self._device, non_blocking=True)

    def _cropped(self, train: Images, ring: DataLoader) -> Iterator[Batch]:
        """Crop and mirror a whole batch by one operation of the device."""
        for images, labels in self._uploaded(ring):
            windows = map(torch.from_numpy, train.windows(*images.shape[:2]))
            rows, columns = map(self._upload, windows)
            each = torch.arange(len(images), device=self._device)
            yield images[each[:, None, None], rows[:, :, None], columns[:, None, :]], labels

    def _normalized(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        for images, labels in batches:
            yield torch.addcmul(self._offset, images, self._scale).permute(0, 3, 1, 2), labels

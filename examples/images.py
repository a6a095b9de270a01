"""A folder of images with one folder for each class, cropped as is usual for ImageNet.

It needs Pillow only. Crops are bytes, a quarter of float32, until the device normalizes them.
torch_input.py and keras_input.py make each framework's batches of them.
"""

from __future__ import annotations

import argparse
import random
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
from image_files import Listing, list_images, read_image, some_of
from PIL import Image
from progress import Progress

MEAN, DEVIATION = np.array([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]], np.float32)
SCALE, OFFSET = 1 / (255 * DEVIATION), -MEAN / DEVIATION
"""A network gets byte · SCALE + OFFSET, by channel."""

USUAL_CROPS, CROSSOVER_CROPS = (0.08, 1.0, 4 / 3), (0.05, 0.9, 3 / 2)
"""The least and the most of an image's area, and the largest ratio of the sides."""

CENTRE = 7 / 8
"""The part of the shorter side that a test sees."""

ATTEMPTS = 10
"""At a random crop that fits into the image."""

IMAGES_BETWEEN_BARRIERS = 512

Box = tuple[float, float, float, float]


class Images:
    """Square images and their classes; cropped and mirrored at random if ``varied``."""

    crops = USUAL_CROPS

    def __init__(self, folder: Path, pixels: int, varied: bool, shown: bool = True) -> None:
        self.pixels, self.varied = pixels, varied
        self.listing = list_images(folder, shown)
        self.classes, self.files = self.listing.classes, self.listing.files

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[np.ndarray, int]:
        """Return an image as a network takes it, normalized and channels first, and its class."""
        return (self.crop(index) * SCALE + OFFSET).transpose(2, 0, 1), self.files[index][1]

    def read(self, index: int) -> Image.Image:
        return read_image(self.files[index][0])

    def crop(self, index: int) -> np.ndarray:
        """Return a crop of an image as bytes, channels last."""
        whole = self.read(index)
        box = random_box(*whole.size, *self.crops) if self.varied else central_box(*whole.size)
        image = resized(whole, box, self.pixels)
        if self.varied and random.random() < 0.5:
            image = image.transpose(Image.Transpose.FLIP_LEFT_RIGHT)
        return np.array(image)

    def shard(
        self,
        number: int,
        count: int,
        threads: int = 1,
        barrier: Callable[[], None] = lambda: None,
        shown: bool = True,
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return the bytes and classes of one of equal shards, with a margin for ``windows``.

        Args:
            number, count: of the shard, and of all shards.
            threads: that decode; Pillow releases the GIL.
            barrier: of all ranks. It is called every few images, so that a rank with a fast disk
                does not wait for the others' whole shards, which would end in a stall timeout.
            shown: whether this rank prints its progress.
        """
        indices = range(number, len(self) - len(self) % count, count)
        side = self.pixels * 8 // 7
        images = np.empty((len(indices), side, side, 3), np.uint8)

        def load(row: int) -> None:
            whole = self.read(indices[row])
            images[row] = resized(whole, central_box(*whole.size, 1), side)

        progress = Progress("loading the shard, image", len(images), shown)
        with ThreadPoolExecutor(max(1, threads)) as pool:
            for start in range(0, len(images), IMAGES_BETWEEN_BARRIERS):
                rows = range(len(images))[start : start + IMAGES_BETWEEN_BARRIERS]
                for _ in pool.map(load, rows):
                    progress.advance()
                barrier()
        return images, np.array([self.files[index][1] for index in indices])

    def windows(self, count: int, side: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the rows and the columns of random crops of so many images of a shard."""
        corners = np.random.randint(side - self.pixels + 1, size=(2, count, 1))
        rows, columns = corners + np.arange(self.pixels)
        is_mirrored = self.varied & (np.random.random((count, 1)) < 0.5)
        return rows, np.where(is_mirrored, columns[:, ::-1], columns)


class Digits(Images):
    """Some of scikit-learn's handwritten digits, which need no download."""

    def __init__(self, part: slice, pixels: int) -> None:
        from sklearn.datasets import load_digits

        digits = load_digits()
        self.pixels, self.varied, self.classes = pixels, False, [*"0123456789"]
        self.images = (15 * digits.images[part]).astype(np.uint8)
        self.files = [("", int(label)) for label in digits.target[part]]

    def read(self, index: int) -> Image.Image:
        return Image.fromarray(self.images[index]).convert("RGB")


def train_and_test(args: argparse.Namespace, shown: bool = True) -> tuple[Images, Images]:
    """Return the images that the command line names; ``shown`` prints progress and warnings."""
    if args.data is None:
        return Digits(slice(1536), args.pixels), Digits(slice(1536, None), args.pixels)
    train = Images(args.data / "train", args.pixels, varied=True, shown=shown)
    test = Images(args.data / "val", args.pixels, varied=False, shown=shown)
    if shown:
        _warn_of_gaps(args.data, train.listing, test.listing)
    _require_same_classes(args.data, train.listing, test.listing)
    train.crops = CROSSOVER_CROPS if args.paper == "crossover" else USUAL_CROPS
    return train, test


def _warn_of_gaps(data: Path, train: Listing, test: Listing) -> None:
    if skipped := train.skipped + test.skipped:
        cause = "outside the folders of classes, or of no known format"
        print(f"Warning: files {cause}, are left out: {some_of(skipped)}.", file=sys.stderr)
    if untested := test.empty_classes():
        print(f"Warning: {data / 'val'} has no image of {some_of(untested)}.", file=sys.stderr)


def _require_same_classes(data: Path, train: Listing, test: Listing) -> None:
    parts = {"train": train, "val": test}
    for name, part in parts.items():
        if not part.files:
            raise SystemExit(f"{data} must have images in {name}/CLASS, a folder for each class.")
    differences = [
        f"only {name} has {some_of(own)}"
        for name, part in parts.items()
        if (own := sorted({*part.classes} - ({*train.classes} & {*test.classes})))
    ]
    if differences:
        rule = f"train and val of {data} must have the same folders, one for each class"
        raise SystemExit(f"{rule}: {'; '.join(differences)}.")
    if empty := train.empty_classes():
        raise SystemExit(f"{data / 'train'} has no image of {some_of(empty)}.")


def resized(image: Image.Image, box: Box, pixels: int) -> Image.Image:
    """Return a part of an image as a square."""
    return image.resize((pixels, pixels), Image.Resampling.BILINEAR, box)


def central_box(width: int, height: int, part: float = CENTRE) -> Box:
    """Return the square in the middle that has this part of the shorter side."""
    half = min(width, height) * part / 2
    return width / 2 - half, height / 2 - half, width / 2 + half, height / 2 + half


def random_box(width: int, height: int, least: float, most: float, stretch: float) -> Box:
    """Return a random part of the area, whose sides differ by at most the factor ``stretch``."""
    for _ in range(ATTEMPTS):
        area, ratio = width * height * random.uniform(least, most), stretch ** random.uniform(-1, 1)
        wide, high = round((area * ratio) ** 0.5), round((area / ratio) ** 0.5)
        if 0 < wide <= width and 0 < high <= height:
            left, top = random.randint(0, width - wide), random.randint(0, height - high)
            return left, top, left + wide, top + high
    return central_box(width, height)

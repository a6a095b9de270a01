"""A folder of images with one folder for each class, cropped as is usual for ImageNet.

It needs Pillow only. torchvision's ``ImageFolder`` and ``transforms`` can take its place.
"""

from __future__ import annotations

import argparse
import random
from pathlib import Path

import numpy as np
from PIL import Image

MEAN, DEVIATION = np.array([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]], np.float32)
SUFFIXES = (".jpg", ".jpeg", ".png", ".bmp", ".ppm", ".pgm", ".tif", ".tiff", ".webp")

USUAL_CROPS, CROSSOVER_CROPS = (0.08, 1.0, 4 / 3), (0.05, 0.9, 3 / 2)
"""The least and the most of an image's area, and the largest ratio of the sides."""

Box = tuple[float, float, float, float]


class Images:
    """Pairs of a square image, channels first, and its class; cropped at random if ``varied``."""

    crops = USUAL_CROPS

    def __init__(self, folder: Path, pixels: int, varied: bool) -> None:
        self.pixels, self.varied = pixels, varied
        self.classes = sorted(path.name for path in folder.glob("[!.]*") if path.is_dir())
        self.files = [
            (f"{file}", label)
            for label, name in enumerate(self.classes)
            for file in sorted((folder / name).rglob("[!.]*"))
            if file.suffix.lower() in SUFFIXES
        ]

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[np.ndarray, int]:
        whole = self.read(index)
        box = random_box(*whole.size, *self.crops) if self.varied else central_box(*whole.size)
        return self.normalized(resized(whole, box, self.pixels)), self.files[index][1]

    def read(self, index: int) -> Image.Image:
        with Image.open(self.files[index][0]) as image:
            return image.convert("RGB")

    def normalized(self, image: np.ndarray) -> np.ndarray:
        if self.varied and random.random() < 0.5:
            image = image[:, ::-1]
        return ((image.astype(np.float32) / 255 - MEAN) / DEVIATION).transpose(2, 0, 1)

    def shard(self, number: int, count: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the bytes and classes of one of equal shards, with a margin for ``cropped``."""
        indices = range(number, len(self) - len(self) % count, count)
        wholes = map(self.read, indices)
        images = [resized(one, central_box(*one.size, 1), self.pixels * 8 // 7) for one in wholes]
        return np.stack(images), np.array([self.files[index][1] for index in indices])

    def cropped(self, images: np.ndarray) -> np.ndarray:
        """Return random crops of some images of a shard."""
        crops = []
        for image in images:
            top, left = (random.randint(0, side - self.pixels) for side in image.shape[:2])
            crops.append(self.normalized(image[top : top + self.pixels, left : left + self.pixels]))
        return np.stack(crops)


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


def train_and_test(args: argparse.Namespace) -> tuple[Images, Images]:
    """Return the images that the command line names."""
    if args.data is None:
        return Digits(slice(1536), args.pixels), Digits(slice(1536, None), args.pixels)
    train = Images(args.data / "train", args.pixels, varied=True)
    test = Images(args.data / "val", args.pixels, varied=False)
    if not train or not test:
        raise SystemExit(f"{args.data} must have images in train/CLASS and in val/CLASS")
    if train.classes != test.classes:
        raise SystemExit("train and val must have the same folders, one for each class")
    train.crops = CROSSOVER_CROPS if args.paper == "crossover" else USUAL_CROPS
    return train, test


def resized(image: Image.Image, box: Box, pixels: int) -> np.ndarray:
    """Return a part of an image as a square of bytes, channels last."""
    return np.asarray(image.resize((pixels, pixels), Image.Resampling.BILINEAR, box))


def central_box(width: int, height: int, part: float = 7 / 8) -> Box:
    """Return the square in the middle that has this part of the shorter side."""
    half = min(width, height) * part / 2
    return width / 2 - half, height / 2 - half, width / 2 + half, height / 2 + half


def random_box(width: int, height: int, least: float, most: float, stretch: float) -> Box:
    """Return a random part of the area, whose sides differ by at most the factor ``stretch``."""
    for _ in range(10):
        area, ratio = width * height * random.uniform(least, most), stretch ** random.uniform(-1, 1)
        wide, high = round((area * ratio) ** 0.5), round((area / ratio) ** 0.5)
        if 0 < wide <= width and 0 < high <= height:
            left, top = random.randint(0, width - wide), random.randint(0, height - high)
            return left, top, left + wide, top + high
    return central_box(width, height)

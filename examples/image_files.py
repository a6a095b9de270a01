"""Finds the images of a folder with one folder for each class, and decodes them as viewers do."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image, ImageOps
from progress import Progress

SUFFIXES = (
    *(".jpg", ".jpeg", ".jpe", ".jfif", ".png", ".bmp", ".gif"),
    *(".ppm", ".pgm", ".tif", ".tiff", ".webp"),
)
LITTER = ("__macosx", "@eadir", "thumbs.db", "desktop.ini")
"""What archivers and file managers leave in folders, beside names that begin with a dot."""


class ImageError(Exception):
    """An image cannot be read; the message names its file."""


class Listing(NamedTuple):
    """The names of the classes, pairs of an image's file and class, and all other files."""

    classes: list[str]
    files: list[tuple[str, int]]
    skipped: list[str]

    def empty_classes(self) -> list[str]:
        """Return the classes without an image."""
        labels = {label for _, label in self.files}
        return [name for label, name in enumerate(self.classes) if label not in labels]


def list_images(folder: Path, shown: bool = True) -> Listing:
    """List a folder in an order that is the same on every machine; ``shown`` prints progress."""
    entries = _entries(folder) if folder.is_dir() else []
    classes = [entry for entry in entries if entry.is_dir()]
    files, skipped = [], [entry.path for entry in entries if not entry.is_dir()]
    progress = Progress(f"listing {folder}, class", len(classes), shown)
    for label, entry in enumerate(progress.over(classes)):
        for file in _files_below(entry.path):
            if file.lower().endswith(SUFFIXES):
                files.append((file, label))
            else:
                skipped.append(file)
    return Listing([entry.name for entry in classes], files, skipped)


def _entries(folder: Path | str) -> list[os.DirEntry]:
    with os.scandir(folder) as found:
        kept = [one for one in found if one.name[0] != "." and one.name.lower() not in LITTER]
    return sorted(kept, key=lambda entry: entry.name)


def _files_below(folder: str) -> Iterator[str]:
    for entry in _entries(folder):
        if entry.is_dir():
            yield from _files_below(entry.path)
        else:
            yield entry.path


def some_of(names: Sequence[str]) -> str:
    """Return the first names, for a message."""
    return ", ".join(names[:3]) + (f" and {len(names) - 3:,} more" if names[3:] else "")


def read_image(file: str) -> Image.Image:
    """Return an image in 8-bit RGB, turned as its EXIF orientation says.

    Raises:
        ImageError: if the file is damaged, or the range of its values is unknown.
    """
    try:
        with Image.open(file) as image:
            image.load()
            is_upright = image.getexif().get(0x112, 1) == 1
            return _in_rgb(image if is_upright else ImageOps.exif_transpose(image), image.format)
    except Exception as error:  # Pillow's decoders raise errors of many classes.
        raise ImageError(f"{file} cannot be read: {error}. Replace or delete it.") from error


def _in_rgb(image: Image.Image, file_format: str | None) -> Image.Image:
    """Convert an image; Pillow itself would clip grey values of more than 8 bits to white."""
    if image.mode.startswith("I;16") or (image.mode == "I" and file_format in ("PNG", "PPM")):
        image = Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    elif image.mode in ("I", "F"):
        raise ValueError("its pixels are signed or have 32 bits, so their range is unknown")
    elif "transparency" in image.info:
        image = image.convert("RGBA")  # Otherwise Pillow warns.
    return image.convert("RGB")

"""Fashion-MNIST: 60,000 pictures of clothes to train with, and 10,000 to test with.

Xiao, Rasul, Vollgraf, "Fashion-MNIST: a novel image dataset for benchmarking machine learning
algorithms", 2017 (arXiv 1708.07747). Debian and Ubuntu have it as the package
``dataset-fashion-mnist``.
"""

from __future__ import annotations

import gzip
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.errors import ConfigError
from gossip_hvd.tools.simulation.problems.samples import Samples

FILES = (
    "train-images-idx3-ubyte",
    "train-labels-idx1-ubyte",
    "t10k-images-idx3-ubyte",
    "t10k-labels-idx1-ubyte",
)
"""The names under which the data is published; each ends with .gz."""

INSTALLED = Path("/usr/share/datasets/fashion-mnist")
MEAN, DEVIATION = 0.2860, 0.3530
"""Mean and standard deviation of the pixels of all training pictures, from 0 to 1."""


def fashion_samples(folder: Path | None = None) -> Samples:
    """Read the pictures, as arrays of shape (samples, 28, 28) with mean 0 and deviation 1.

    Args:
        folder: the folder of the four files. By default the files of the installed Debian package
            are used.

    Raises:
        ConfigError: if a file is missing or damaged.
    """
    found = folder or INSTALLED
    pictures, labels, tests, test_labels = (_array(found / f"{name}.gz") for name in FILES)
    return Samples(_scaled(pictures), labels.astype(int), _scaled(tests), test_labels.astype(int))


# Cached, because a study trains many times in one process.
@lru_cache(maxsize=1)
def small_fashion_samples(folder: Path | None = None) -> Samples:
    """The same pictures with 14 × 14 pixels, each the mean of four.

    Args:
        folder: as for ``fashion_samples``.

    Raises:
        ConfigError: as for ``fashion_samples``.
    """
    samples = fashion_samples(folder)
    return replace(
        samples, inputs=_halved(samples.inputs), test_inputs=_halved(samples.test_inputs)
    )


def _halved(pictures: Array) -> Array:
    halved: Array = pictures.reshape(-1, 14, 2, 14, 2).mean(axis=(2, 4))
    return halved


def _scaled(pictures: Array) -> Array:
    return (pictures.astype(np.float32) / 255 - np.float32(MEAN)) / np.float32(DEVIATION)


def _array(path: Path) -> Array:
    """Read a compressed file in the format IDX: the shape as big-endian numbers, then the bytes."""
    try:
        data = gzip.decompress(path.read_bytes())
        shape = np.frombuffer(data, ">u4", data[3], 4)
        return np.frombuffer(data, np.uint8, offset=4 + 4 * data[3]).reshape(shape)
    except (OSError, EOFError, IndexError, ValueError) as error:
        names = ", ".join(f"{name}.gz" for name in FILES)
        raise ConfigError(
            f"Fashion-MNIST: {path}: {error}. Install the Debian package dataset-fashion-mnist, "
            f"or give the folder that contains {names}."
        ) from None

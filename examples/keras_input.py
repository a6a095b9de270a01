"""Keras's input pipeline, in tf.data: threads decode and crop, and batches are prefetched as bytes.

TensorFlow decodes plain JPEG files, without Python's global lock. Pillow gets all other images,
those that may have an EXIF orientation, and any batch on which TensorFlow fails, since its error
would not name the file.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from images import ATTEMPTS, CENTRE, Digits, Images
from progress import InputMeter, Progress

import gossip_hvd.keras as hvd
from gossip_hvd.tensorflow.keras.shuffle import RingShuffledDataset

Dataset = tf.data.Dataset

PREFETCHED = 4
"""Batches."""

HEADER = 1 << 17
"""So many bytes of a JPEG file are searched for EXIF and XMP."""


class TrainingInput(keras.callbacks.Callback):
    """This rank's batches, from the files or from a ring of all ranks' memory.

    Give ``fit`` the ``dataset``, and this object as a callback, which tells it the epoch.

    Attributes:
        dataset: ``count`` batches of an epoch.
        meter: measures the epoch.
    """

    def __init__(self, images: Images, args: argparse.Namespace, count: int) -> None:
        super().__init__()
        self._images, self._args, self._count = images, args, count
        self._epoch, self._ring = 0, None
        self._progress = Progress("batch", count, shown=False)
        self.meter = InputMeter(args.batch)
        batches = self._from_ring() if args.ring else self.from_files(count, lambda: self._epoch)
        self.dataset = self._measured(batches)

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self._epoch = epoch
        self._progress = Progress(f"epoch {epoch + 1}, batch", self._count, hvd.rank() == 0)
        self.meter.restart()
        if self._ring is not None:
            self._ring.on_epoch_begin()

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        if self._ring is not None:
            self._ring.on_epoch_end()

    def from_files(self, count: int, epoch: Callable[[], int]) -> Dataset:
        """Return the first batches of an epoch, which depend on its number and the seed only."""
        args, rank, ranks = self._args, hvd.rank(), hvd.size()

        def samples() -> Iterator[tuple[np.ndarray, np.ndarray]]:
            random = np.random.default_rng([epoch(), args.seed])
            order = random.permutation(len(self._images))
            seeds = random.integers(1 << 62, size=(len(order), 2))
            mine = slice(rank, count * args.batch * ranks, ranks)
            yield order[mine], seeds[mine]

        signature = tf.TensorSpec([None], tf.int64), tf.TensorSpec([None, 2], tf.int64)
        chosen = Dataset.from_generator(samples, output_signature=signature).unbatch()
        return _batches(self._images, chosen, args)

    def _from_ring(self) -> Dataset:
        images, args = self._images, self._args
        shard = images.shard(hvd.rank(), hvd.size(), args.workers, hvd.barrier, hvd.rank() == 0)
        self._ring = RingShuffledDataset(*shard, batch_size=args.batch, seed=args.seed)
        shape = (args.batch, *shard[0].shape[1:])

        def stored() -> Iterator[tuple[np.ndarray, ...]]:
            for number in range(self._count):
                yield *self._ring[number], *images.windows(*shape[:2])

        def cropped(pixels: Any, labels: Any, rows: Any, columns: Any) -> tuple[Any, Any]:
            pixels = tf.gather(pixels, rows, axis=1, batch_dims=1)
            pixels = tf.gather(pixels, columns, axis=2, batch_dims=1)
            return pixels, tf.one_hot(labels, len(images.classes))

        window = tf.TensorSpec([args.batch, images.pixels], tf.int64)
        signature = tf.TensorSpec(shape, tf.uint8), tf.TensorSpec([args.batch], tf.int64)
        batches = Dataset.from_generator(stored, output_signature=(*signature, window, window))
        batches = batches.map(cropped, num_parallel_calls=min(PREFETCHED, args.workers) or None)
        return batches.prefetch(PREFETCHED)

    def _measured(self, batches: Dataset) -> Dataset:
        """Tell the meter when a step asks for a batch, and when it gets it; both are in a graph."""

        def receive() -> None:
            self.meter.receive()
            self._progress.advance()

        def after_receiving(_: Any, batch: Any) -> Any:
            with tf.control_dependencies([_call(receive)]):
                return tf.nest.map_structure(tf.identity, batch)

        requests = Dataset.range(self._count).map(lambda _: _call(self.meter.request))
        measured = Dataset.zip((requests, batches)).map(after_receiving)
        measured = measured.apply(tf.data.experimental.assert_cardinality(self._count))
        return measured.with_options(_options())


def each_once(images: Images, args: argparse.Namespace) -> Dataset:
    """Return batches in which all ranks together have every image once."""
    indices = np.arange(hvd.rank(), len(images), hvd.size())
    chosen = Dataset.from_tensor_slices((indices, np.zeros((len(indices), 2), np.int64)))
    return _batches(images, chosen, args)


def _batches(images: Images, chosen: Dataset, args: argparse.Namespace) -> Dataset:
    """Return crops and one-hot classes, given pairs of an image's index and its crop's seed."""
    files = tf.constant([os.fsencode(file) for file, _ in images.files])
    labels = tf.constant([label for _, label in images.files])

    def classes(indices: Any) -> Any:
        return tf.one_hot(tf.gather(labels, indices), len(images.classes))

    def by_pillow(index: Any, draws: Any) -> Any:
        whole = tf.numpy_function(lambda i: np.asarray(images.read(i)), [index], tf.uint8)
        whole = tf.ensure_shape(whole, [None, None, 3])
        top, left, high, wide = tf.unstack(_box(images, tf.shape(whole), draws))
        return whole[top : top + high, left : left + wide]

    def by_either(index: Any, draws: Any) -> Any:
        contents = tf.io.read_file(files[index])

        def by_tensorflow() -> Any:
            box = _box(images, tf.io.extract_jpeg_shape(contents), draws)
            return tf.io.decode_and_crop_jpeg(contents, box, 3, dct_method="INTEGER_ACCURATE")

        return tf.cond(_is_plain_jpeg(contents), by_tensorflow, lambda: by_pillow(index, draws))

    def batch_by(decode: Callable[[Any, Any], Any], indices: Any, seeds: Any) -> tuple[Any, Any]:
        def crop(sample: Any) -> Any:
            draws = tf.random.stateless_uniform([3, ATTEMPTS], sample[1])
            return _resized(images, decode(sample[0], draws), draws)

        crops = tf.map_fn(
            crop, (indices, seeds), fn_output_signature=tf.uint8, parallel_iterations=1
        )
        return crops, classes(indices)

    def one_batch(*chosen: Any) -> Dataset:
        given = Dataset.from_tensors(chosen)
        slow = given.map(lambda *batch: batch_by(by_pillow, *batch))
        fast = given.map(lambda *batch: batch_by(by_either, *batch))
        return fast.ignore_errors().concatenate(slow).take(1)

    batches, threads = chosen.batch(args.batch), args.workers or None
    if isinstance(images, Digits):  # They have no files, and are not varied.
        every = tf.constant(np.stack([*map(images.crop, range(len(images)))]))
        batches = batches.map(lambda indices, _: (tf.gather(every, indices), classes(indices)))
    else:
        batches = batches.interleave(one_batch, threads or 1, num_parallel_calls=threads)
    return batches.prefetch(PREFETCHED).with_options(_options())


def _is_plain_jpeg(contents: Any) -> Any:
    header = tf.strings.substr(contents, 0, HEADER)
    is_plain = tf.io.is_jpeg(contents)
    for mark in ("Exif\0", "tiff:Orientation"):
        is_plain &= tf.size(tf.strings.split(header, mark, maxsplit=1)) == 1
    return is_plain


def _box(images: Images, shape: Any, draws: Any) -> Any:
    """Return top, left, height and width of ``random_box`` or ``central_box`` of images.py."""
    size = tf.cast(shape[:2], tf.float32)
    sides = tf.fill([2], tf.round(tf.reduce_min(size) * CENTRE))
    corner = (size - sides) // 2
    if images.varied:
        least, most, stretch = images.crops
        areas = tf.reduce_prod(size) * (least + (most - least) * draws[0])
        ratios = stretch ** (2 * draws[1] - 1)
        tried = tf.round(tf.sqrt(tf.stack([areas / ratios, areas * ratios], 1)))
        fits = tf.reduce_all((tried > 0) & (tried <= size), 1)
        any_fits, first = tf.reduce_any(fits), tf.argmax(fits)
        sides = tf.where(any_fits, tried[first], sides)
        corner = tf.where(any_fits, tf.floor(draws[2, :2] * (size - sides + 1)), corner)
    return tf.cast(tf.concat([corner, sides], 0), tf.int32)


def _resized(images: Images, part: Any, draws: Any) -> Any:
    """Return a part of an image as a square of bytes, mirrored at random if images are varied."""
    crop = tf.image.resize(part, [images.pixels] * 2, antialias=True)
    if images.varied:
        crop = tf.cond(draws[2, 2] < 0.5, lambda: tf.reverse(crop, [1]), lambda: crop)
    return tf.cast(crop + 0.5, tf.uint8)


def _call(function: Callable[[], None]) -> Any:
    """Return an operation that calls a function of Python."""
    return tf.numpy_function(lambda: function() is None, [], tf.bool)


def _options() -> tf.data.Options:
    """Turn autotuning off, which would prefetch behind the meter, and can delay the end of fit."""
    options = tf.data.Options()
    options.autotune.enabled = False
    return options

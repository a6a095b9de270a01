"""Trains ResNet-50 with Keras 3 on TensorFlow; it has the options and presets of resnet50.py.

horovodrun -np 8 -H a:4,b:4 python examples/keras_resnet50.py /data/imagenet --paper crossover
horovodrun -np 2 python examples/keras_resnet50.py --paper crossover --small
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from typing import Any

import keras
import numpy as np
import presets
import tensorflow as tf
from images import Images, train_and_test
from keras import layers
from keras_lars import LARS

import gossip_hvd.keras as hvd  # was: import horovod.tensorflow.keras as hvd
from gossip_hvd.tensorflow.keras.shuffle import RingShuffledDataset

BATCHES_FOR_BATCH_NORM = 50


class Batches(keras.utils.PyDataset):
    """So many of this rank's batches, from the files or from a ring of all ranks' memory."""

    def __init__(self, images: Images, size: int, count: int, workers: int, ring: bool) -> None:
        super().__init__(workers=1 if ring else workers)
        self.images, self.size, self.count, self.ring = images, size, count, None
        self.shuffle(0)
        if ring:
            self.ring = RingShuffledDataset(*images.shard(hvd.rank(), hvd.size()), batch_size=size)
            self.on_epoch_begin = self.ring.on_epoch_begin
            self.on_epoch_end = self.ring.on_epoch_end

    def shuffle(self, epoch: int, logs: object = None) -> None:
        order = np.random.default_rng(epoch).permutation(len(self.images))
        self.order = order[hvd.rank() :: hvd.size()]

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, number: int) -> tuple[np.ndarray, np.ndarray]:
        if self.ring:
            stored, labels = self.ring[number]
            pixels = self.images.cropped(stored)
        else:
            rows = self.order[number * self.size : (number + 1) * self.size]
            pixels, labels = map(np.stack, zip(*(self.images[row] for row in rows), strict=True))
        classes = keras.utils.to_categorical(labels, len(self.images.classes))
        return pixels.transpose(0, 2, 3, 1), classes


class Rates(keras.optimizers.schedules.LearningRateSchedule):
    """A learning rate for each update of so many passes; Keras gives a schedule the passes."""

    def __init__(self, rates: list[float], passes: int = 1) -> None:
        self.rates, self.passes = np.array(rates, np.float32), passes

    def __call__(self, step: Any) -> Any:
        return tf.gather(self.rates, tf.minimum(step // self.passes, len(self.rates) - 1))

    def get_config(self) -> dict[str, Any]:
        return {"rates": self.rates.tolist(), "passes": self.passes}


class Clock(keras.callbacks.Callback):
    """Adds up the seconds of all epochs, in a file so that they survive a restart."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.file = file
        self.seconds = float(file.read_text()) if file.exists() else 0.0

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self.began = time.monotonic()

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self.seconds += time.monotonic() - self.began
        if hvd.rank() == 0:
            self.file.write_text(f"{self.seconds}")
            print(f"epoch {epoch + 1}: loss {logs['loss']:.3f}", flush=True)


def network(pixels: int, classes: int, small: bool) -> keras.Model:
    """Return ResNet-50, or a network of one residual block."""
    inputs = layers.Input((pixels, pixels, 3))
    if not small:
        return keras.applications.ResNet50(
            weights=None, input_tensor=inputs, classes=classes, classifier_activation=None
        )
    x = layers.ReLU()(layers.BatchNormalization()(layers.Conv2D(32, 8, 4)(inputs)))
    x = layers.ReLU()(x + layers.BatchNormalization()(layers.Conv2D(32, 3, padding="same")(x)))
    x = layers.AveragePooling2D(3, 2)(x)
    return keras.Model(inputs, layers.Dense(classes)(layers.Flatten()(x)))


def accuracy(model: keras.Model, test: Images, size: int) -> float:
    """Return the fraction of all ranks' test images that the model classifies correctly."""
    count = len(range(hvd.rank(), len(test), hvd.size() * size))
    batches = map(Batches(test, size, count, 1, ring=False).__getitem__, range(count))
    right = sum(np.sum(model.predict_on_batch(x).argmax(1) == y.argmax(1)) for x, y in batches)
    return sum(hvd.allgather_object(int(right))) / len(test)


def main() -> None:
    args = presets.parse(argparse.ArgumentParser(description=__doc__), "keras_resnet50")
    hvd.init(node_size=args.group_size)
    if gpus := tf.config.list_physical_devices("GPU"):
        tf.config.set_visible_devices(gpus[hvd.local_rank()], "GPU")
        details = tf.config.experimental.get_device_details(gpus[0])
        if details.get("compute_capability", ()) >= (8, 0):
            keras.mixed_precision.set_global_policy("mixed_bfloat16")
    keras.utils.set_random_seed(hvd.rank())
    train, test = train_and_test(args)
    schedule = presets.Schedule(args, hvd.size(), len(train))
    batches = Batches(train, args.batch, schedule.steps * schedule.passes, args.workers, args.ring)

    model = network(args.pixels, len(train.classes), args.small)
    steps = range(1, args.epochs * schedule.steps + 1)
    rates = Rates([schedule.rate * schedule.factor(step) for step in steps], schedule.passes)
    if schedule.uses_lars:
        optimizer = LARS(rates, schedule.rate)
    else:
        optimizer = keras.optimizers.SGD(rates, momentum=0.9)
        for weight in model.trainable_weights:
            weight.regularizer = keras.regularizers.L2(1e-4 / 2)
    optimizer = hvd.DistributedOptimizer(
        optimizer,
        backward_passes_per_step=schedule.passes,
        average_aggregated_gradients=True,
        **schedule.gossip,
    )
    loss = keras.losses.CategoricalCrossentropy(from_logits=True, label_smoothing=args.smoothing)
    model.compile(optimizer, loss)

    args.output.mkdir(parents=True, exist_ok=True)
    clock = Clock(args.output / "seconds.txt")
    if clock.seconds and hvd.rank() == 0:
        print(f"Resuming {args.output}.", flush=True)
    callbacks = [
        hvd.callbacks.BroadcastGlobalVariablesCallback(0),
        hvd.callbacks.MetricAverageCallback(),
        keras.callbacks.LambdaCallback(on_epoch_begin=batches.shuffle),
        clock,
        hvd.callbacks.GossipCallback(),
        hvd.callbacks.GossipCheckpoint(args.output),
    ]
    model.fit(batches, epochs=args.epochs, shuffle=False, verbose=0, callbacks=callbacks)

    some = Batches(train, args.batch, min(len(batches), BATCHES_FOR_BATCH_NORM), 1, ring=False)
    hvd.recalibrate_batch_norm(model, (some[number] for number in range(len(some))))
    merged = accuracy(model, test, args.batch)
    if hvd.rank() == 0:
        keras.Model(model.inputs, model.outputs).save(args.output / "merged.keras")
        presets.print_result(args, merged, clock.seconds, args.output / "merged.keras")
    hvd.shutdown()


if __name__ == "__main__":
    main()

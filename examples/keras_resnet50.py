"""Trains ResNet-50 with Keras 3 and tf.data; it has the options and presets of resnet50.py.

horovodrun -np 8 -H a:4,b:4 python examples/keras_resnet50.py /data/imagenet --paper crossover
horovodrun -np 2 python examples/keras_resnet50.py --paper crossover --small
"""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import Any

import devices
import keras
import numpy as np
import presets
from images import OFFSET, SCALE, Images, train_and_test
from keras import layers, ops
from keras_input import TrainingInput, each_once
from keras_lars import LARS
from progress import InputMeter, Progress, throughput

import gossip_hvd.keras as hvd  # was: import horovod.tensorflow.keras as hvd

BATCHES_FOR_BATCH_NORM = 50


class Rates(keras.optimizers.schedules.LearningRateSchedule):
    """A learning rate for each update of so many passes; Keras gives a schedule the passes."""

    def __init__(self, rates: list[float], passes: int = 1) -> None:
        self.rates, self.passes = ops.convert_to_tensor(rates, "float32"), passes

    def __call__(self, step: Any) -> Any:
        return ops.take(self.rates, ops.minimum(step // self.passes, len(self.rates) - 1))

    def get_config(self) -> dict[str, Any]:
        return {"rates": ops.convert_to_numpy(self.rates).tolist(), "passes": self.passes}


class EpochReport(keras.callbacks.Callback):
    """Prints each epoch's line, and adds up the seconds in a file, where they survive a restart."""

    def __init__(self, file: Path, meter: InputMeter) -> None:
        super().__init__()
        self.file, self.meter = file, meter
        self.seconds = float(file.read_text()) if file.exists() else 0.0

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        reading = self.meter.reading()
        self.seconds += reading.seconds
        speed = throughput(hvd.allgather_object(reading), "images")
        if hvd.rank() == 0:
            self.file.write_text(f"{self.seconds}")
            print(f"epoch {epoch + 1}: loss {logs['loss']:.3f}, {speed}", flush=True)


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


def taking_bytes(net: keras.Model) -> keras.Model:
    """Return the network behind a layer that normalizes images on the device."""
    inputs = layers.Input(net.input_shape[1:], dtype="uint8")
    normalized = layers.Rescaling(SCALE.tolist(), OFFSET.tolist(), dtype="float32")(inputs)
    return keras.Model(inputs, net(normalized))


def optimizer_for(model: keras.Model, schedule: presets.Schedule, epochs: int) -> Any:
    """Return the distributed optimizer of an experiment; under SGD the weights get their decay."""
    steps = range(1, epochs * schedule.steps + 1)
    rates = Rates([schedule.rate * schedule.factor(step) for step in steps], schedule.passes)
    if schedule.uses_lars:
        optimizer = LARS(rates, schedule.rate)
    else:
        optimizer = keras.optimizers.SGD(rates, momentum=0.9)
        for weight in model.trainable_weights:
            weight.regularizer = keras.regularizers.L2(1e-4 / 2)
    return hvd.DistributedOptimizer(
        optimizer,
        backward_passes_per_step=schedule.passes,
        average_aggregated_gradients=True,
        **schedule.gossip,
    )


def accuracy(model: keras.Model, test: Images, args: argparse.Namespace) -> float:
    """Return the fraction of all ranks' test images that the model classifies correctly."""
    progress = Progress("testing, image", len(test.files[:: hvd.size()]), hvd.rank() == 0)
    right = 0
    for images, classes in each_once(test, args):
        right += np.sum(model.predict_on_batch(images).argmax(1) == np.argmax(classes, 1))
        progress.advance(len(classes))
    return sum(hvd.allgather_object(int(right))) / len(test)


def main() -> None:
    args = presets.parse(argparse.ArgumentParser(description=__doc__), "keras_resnet50")
    hvd.init(node_size=args.group_size)
    if devices.choose_for_keras(hvd.local_rank()) >= devices.BFLOAT16:
        keras.mixed_precision.set_global_policy("mixed_bfloat16")
    keras.utils.set_random_seed(presets.seed_of_rank(args.seed, hvd.rank()))
    if args.workers is None:
        args.workers = presets.spare_cores(hvd.allgather_object)
    if is_first := hvd.rank() == 0:
        presets.note_two_nodes(args, hvd.nodes())
    train, test = train_and_test(args, shown=is_first)
    schedule = presets.Schedule(args, hvd.size(), len(train))
    count = schedule.steps * schedule.passes
    batches = TrainingInput(train, args, count)

    net = network(args.pixels, len(train.classes), args.small)
    model = taking_bytes(net)
    loss = keras.losses.CategoricalCrossentropy(from_logits=True, label_smoothing=args.smoothing)
    model.compile(optimizer_for(model, schedule, args.epochs), loss)

    args.output.mkdir(parents=True, exist_ok=True)
    report = EpochReport(args.output / "seconds.txt", batches.meter)
    if report.seconds and is_first:
        print(f"Resuming {args.output}.", flush=True)
    callbacks = [
        hvd.callbacks.BroadcastGlobalVariablesCallback(0),
        hvd.callbacks.MetricAverageCallback(),
        batches,
        report,
        hvd.callbacks.GossipCallback(merge="end"),
        hvd.callbacks.GossipCheckpoint(args.output),
    ]
    model.fit(batches.dataset, epochs=args.epochs, shuffle=False, verbose=0, callbacks=callbacks)

    some = batches.from_files(min(count, BATCHES_FOR_BATCH_NORM), lambda: 0)
    hvd.recalibrate_batch_norm(model, some)
    merged = accuracy(model, test, args)
    if is_first:
        net.save(args.output / "merged.keras")
        presets.print_result(args, merged, report.seconds, args.output / "merged.keras")
    hvd.shutdown()


if __name__ == "__main__":
    main()

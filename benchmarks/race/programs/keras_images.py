"""One rank of ``benchmarks.keras_images``; its arguments are library, steps and result file."""

from __future__ import annotations

import json
import sys
import time
from importlib import import_module
from pathlib import Path

import keras
import tensorflow as tf

from benchmarks.race.keras_models import HorovodModel, small_resnet
from gossip_hvd.analysis.simulation.problems.fashion import small_fashion_samples

library, steps, out = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])
tf.config.threading.set_intra_op_parallelism_threads(1)
hvd = import_module("horovod.tensorflow" if library == "horovod" else "gossip_hvd.keras")
hvd.init()

samples, mine = small_fashion_samples(), slice(hvd.rank(), None, hvd.size())
options = tf.data.Options()
options.autotune.enabled = False
data = tf.data.Dataset.from_tensor_slices((samples.inputs[mine, ..., None], samples.labels[mine]))
data = data.repeat().batch(32, drop_remainder=True).with_options(options)

keras.utils.set_random_seed(0)  # All ranks begin with the same weights.
optimizer = keras.optimizers.SGD(keras.optimizers.schedules.CosineDecay(0.05, steps), 0.9)
if library == "horovod":
    model, callbacks = HorovodModel(*small_resnet()), []
else:
    model, callbacks = keras.Model(*small_resnet()), [hvd.callbacks.GossipCallback()]
    optimizer = hvd.DistributedOptimizer(optimizer)
model.compile(optimizer, keras.losses.SparseCategoricalCrossentropy(from_logits=True))
optimizer.build(model.trainable_weights)  # Otherwise the step is traced twice.

began = time.perf_counter()
model.fit(data, steps_per_epoch=steps, shuffle=False, verbose=0, callbacks=callbacks)
seconds = time.perf_counter() - began

if hvd.rank() == 0:
    scores = model.predict(samples.test_inputs[..., None], batch_size=500, verbose=0)
    accuracy = float((scores.argmax(1) == samples.test_labels).mean())
    out.write_text(json.dumps({"seconds": seconds, "accuracy": accuracy}))

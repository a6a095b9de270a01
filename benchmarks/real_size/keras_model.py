"""The model of ``model.py`` for Keras on TensorFlow."""

from __future__ import annotations

import math
import time
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from benchmarks.real_size.shapes import FORWARD, NOISE, NOISE_SCALE, Shape, resnet_50


def sleeping_resnet(seconds: float, seed: int, width: int = 64) -> tuple[Any, Any]:
    """Return its input and output, one number each; see ``SleepingResNet`` for the arguments."""
    keras.utils.set_random_seed(0)
    blocks, random = resnet_50(width), np.random.default_rng(1 + seed)
    noise = tf.constant(NOISE_SCALE * random.standard_normal(NOISE, np.float32))
    backward = (1 - FORWARD) * seconds / len(blocks)
    x = inputs = keras.layers.Input((1,))
    for i, shapes in enumerate(blocks):
        x = _Block(shapes, (0.0 if i else FORWARD * seconds, backward), noise, random)(x)
    return inputs, x


class _Block(keras.layers.Layer):  # type: ignore[misc]
    """Sleeps for so many seconds in forward and in backward."""

    def __init__(
        self, shapes: list[Shape], sleeps: tuple[float, float], noise: Any, random: Any
    ) -> None:
        super().__init__()
        self._shapes, self._sleeps, self._noise, self._random = shapes, sleeps, noise, random
        normal = keras.initializers.RandomNormal(stddev=0.02)
        self._tensors = [self.add_weight(shape=shape, initializer=normal) for shape in shapes]

    def compute_output_shape(self, shape: Any) -> Any:
        return shape

    def call(self, x: Any) -> Any:
        @tf.custom_gradient  # type: ignore[untyped-decorator]
        def block(x: Any, *_: Any) -> Any:
            return self._after_sleep(self._sleeps[0], x)[0], self._gradients

        return block(x, *map(tf.convert_to_tensor, self._tensors))

    def _gradients(self, upstream: Any) -> list[Any]:
        with tf.name_scope("gradient_tape"):  # as TensorFlow names the gradients of its own layers
            upstream, at = self._after_sleep(self._sleeps[1], upstream)
            slices = [self._noise[at : at + math.prod(shape)] for shape in self._shapes]
            return [upstream, *map(tf.reshape, slices, map(tuple, self._shapes))]

    def _after_sleep(self, seconds: float, x: Any) -> tuple[Any, Any]:
        """Return x and a random index of the noise; like a kernel, the operation is stateless."""

        def sleep(x: Any) -> tuple[Any, Any]:
            time.sleep(seconds)
            return x, self._random.integers(NOISE - max(map(math.prod, self._shapes)))

        if not seconds:
            return tf.identity(x), tf.constant(0, tf.int64)
        later, at = tf.numpy_function(sleep, [x], (x.dtype, tf.int64), stateful=False)
        return tf.ensure_shape(later, x.shape), tf.ensure_shape(at, ())

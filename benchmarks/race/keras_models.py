"""ResNets for Keras, and the training step with which Horovod averages their gradients."""

from __future__ import annotations

import time
from collections.abc import Callable
from importlib import import_module
from typing import Any

import keras
import tensorflow as tf
from keras import layers

BLOCKS_OF_RESNET_50 = (3, 4, 6, 3)


class HorovodModel(keras.Model):  # type: ignore[misc]
    """Uses Horovod's tape, since its ``DistributedOptimizer`` averages nothing under Keras 3."""

    compression = "none"

    def train_step(self, data: Any) -> dict[str, Any]:
        """Make one step with the mean gradient of all ranks."""
        images, labels = data
        with tf.GradientTape() as tape:
            loss = self.compute_loss(y=labels, y_pred=self(images, training=True))
        hvd = import_module("horovod.tensorflow")
        compression = getattr(hvd.Compression, self.compression)
        tape = hvd.DistributedGradientTape(tape, compression=compression)
        gradients = tape.gradient(loss, [weight.value for weight in self.trainable_weights])
        self.optimizer.apply(gradients, self.trainable_weights)
        return {"loss": loss}


def narrow_resnet_50(width: int, sleep: float) -> tuple[Any, Any]:
    """Return input and output of ResNet-50's 161 tensors on 2 × 2 pixels; backward also sleeps."""
    images = layers.Input((2, 2, 3))
    x = _convolution(images, width, 7)
    for stage, blocks in enumerate(BLOCKS_OF_RESNET_50):
        channels = width << stage
        for block in range(blocks):
            y = layers.ReLU()(_convolution(x, channels, 1))
            y = layers.ReLU()(_convolution(y, channels, 3))
            y = _convolution(y, 4 * channels, 1)
            x = layers.ReLU()(y + (x if block else _convolution(x, 4 * channels, 1)))
            if sleep:
                x = sleeping(lambda: time.sleep(sleep / sum(BLOCKS_OF_RESNET_50)))(x)
    return images, layers.Dense(10)(layers.GlobalAveragePooling2D()(x))


def resnet_8(sleep: Callable[[], None]) -> tuple[Any, Any]:
    """Return input and output of the ResNet of ``benchmarks.papers``.

    ``sleep`` is called before the backward of each layer with a kernel, except in the shortcuts.
    """
    images = layers.Input((28, 28))
    x = layers.Reshape((28, 28, 1))(images)
    x = layers.ReLU()(sleeping(sleep)(_convolution(x, 16, 7, 4)))
    for channels, stride in ((16, 1), (32, 2), (64, 2)):
        y = layers.ReLU()(sleeping(sleep)(_convolution(x, channels, 3, stride)))
        y = _convolution(y, channels, 3)
        y = y + (x if stride == 1 else _convolution(x, channels, 1, stride))
        x = sleeping(sleep)(layers.ReLU()(y))
    return images, sleeping(sleep)(layers.Dense(10)(layers.GlobalAveragePooling2D()(x)))


def perceptron(sleep: Callable[[], None]) -> tuple[Any, Any]:
    """The same for its perceptron."""
    images = layers.Input((28, 28))
    x = sleeping(sleep)(layers.Dense(48)(layers.Flatten()(images)))
    for _ in range(6):
        x = sleeping(sleep)(x + layers.Dense(48)(layers.ReLU()(x)) / 2)
    return images, sleeping(sleep)(layers.Dense(10)(layers.ReLU()(x)))


def _convolution(x: Any, channels: int, size: int, stride: int = 1) -> Any:
    x = layers.Conv2D(channels, size, stride, padding="same", use_bias=False)(x)
    return layers.BatchNormalization(momentum=0.9)(x)


def sleeping(wait: Callable[[], None]) -> Any:
    """Return a layer whose backward stands for a GPU's time; like a kernel, it is stateless."""

    def sleep(gradient: Any) -> Any:
        wait()
        return gradient

    def backward(gradient: Any) -> Any:
        later = tf.numpy_function(sleep, [gradient], gradient.dtype, stateful=False)
        return tf.ensure_shape(later, gradient.shape)

    def forward(x: Any) -> Any:
        return tf.identity(x), backward

    return layers.Lambda(tf.custom_gradient(forward), output_shape=lambda shape: shape)

"""The GPUs as TensorFlow sees them, for the self-test."""

from __future__ import annotations

import tensorflow as tf


class TensorFlowGpus:
    """``info.gpu_check.Gpus`` for TensorFlow; the methods are described there."""

    def count(self) -> int:
        """Return how many GPUs TensorFlow can use."""
        return len(tf.config.list_physical_devices("GPU"))

    def select(self, index: int) -> None:
        """Hide the other GPUs, and leave this one's memory to the ranks that share it."""
        gpu = tf.config.list_physical_devices("GPU")[index]
        tf.config.set_visible_devices(gpu, "GPU")
        tf.config.experimental.set_memory_growth(gpu, True)

    def is_built_for_cuda(self) -> bool:
        """Return whether this is a CUDA build of TensorFlow."""
        return bool(tf.test.is_built_with_cuda())

    def advice(self) -> str:
        """Say why TensorFlow uses no GPU."""
        if self.is_built_for_cuda():
            return (
                f"TensorFlow {tf.__version__} cannot use it: the driver is too old, or CUDA's "
                'libraries are missing, which pip install "tensorflow[and-cuda]" brings'
            )
        return (
            f"TensorFlow {tf.__version__} is built for the CPU, so Keras trains there: set "
            'KERAS_BACKEND=torch, or see docs/reference/installing.md, "Keras on a GPU"'
        )

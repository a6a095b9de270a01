"""What TensorFlow needs so that ``method="auto"`` can let Horovod average over all ranks."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Sequence
from typing import Any

import horovod.tensorflow as horovod
import tensorflow as tf
from tensorflow.python.framework.config import is_op_determinism_enabled

from gossip_hvd.adapter.host_reduction import Devices
from gossip_hvd.tensorflow.variable_memory import native


def devices_of(variables: Sequence[Any]) -> Devices:
    """Return where these variables are."""
    specs = [tf.DeviceSpec.from_string(native(variable).device) for variable in variables]
    places = [(spec.device_type or "CPU", spec.device_index or 0) for spec in specs]
    names = (_name_of_gpu(index) for kind, index in dict.fromkeys(places) if kind == "GPU")
    return Devices.of(places, [*names] if horovod.nccl_built() else [])


def _name_of_gpu(index: int) -> str:
    """Return a name that is equal in all processes that use this GPU."""
    visible = tf.config.get_visible_devices("GPU")
    physical = visible[min(index, len(visible) - 1)]  # One GPU may be several logical ones.
    place, listed = int(physical.name.rpartition(":")[2]), os.environ.get("CUDA_VISIBLE_DEVICES")
    return f"{listed.split(',')[place].strip() if listed else place} of {socket.gethostname()}"


def timed_average(
    gradients: Sequence[Any], average: Callable[[], list[Any]]
) -> tuple[list[Any], Any]:
    """Do what ``TimedAverage`` describes."""
    if tf.executing_eagerly():
        began = time.monotonic()
        return average(), time.monotonic() - began
    # Both clocks are traced afterwards: all later stateful operations wait for them.
    averaged = average()
    computed = _time_after(gradients)
    return averaged, _time_after(averaged) - computed


def _time_after(gradients: Sequence[Any]) -> Any:
    tensors = [getattr(gradient, "values", gradient) for gradient in gradients]
    indices = [one.indices for one in gradients if isinstance(one, tf.IndexedSlices)]
    with tf.control_dependencies([*tensors, *indices]), tf.device("/cpu:0"):
        if is_op_determinism_enabled():  # Then TensorFlow refuses to read its own clock.
            return tf.ensure_shape(tf.numpy_function(time.time, [], tf.float64, stateful=True), ())
        return tf.timestamp()

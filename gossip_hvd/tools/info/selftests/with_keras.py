"""The checks of the self-test for Keras: each trains a model of one weight on every rank."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any

import keras
import numpy as np

import gossip_hvd.tensorflow.keras as hvd
from gossip_hvd.tensorflow.keras.backend import framework

RATE = 0.5
GPUS = (
    import_module("gossip_hvd.tools.info.selftests.gpus").TorchGpus()
    if framework().name == "torch"
    else import_module("gossip_hvd.tensorflow.gpus").TensorFlowGpus()
)


def checks(node_size: int) -> Iterator[tuple[str, str]]:
    """Run every check on the CPU; all ranks must.

    Args:
        node_size: ranks of a virtual node.

    Yields:
        The name of each check, and its error; an empty text if it has passed.
    """
    with _on_the_cpu():
        for scope in ("node", "world"):
            hvd.init(horovod_scope=scope, node_size=node_size)
            yield f"scope {scope}, all-reduce", _allreduce()
            yield f"scope {scope}, crossover", _crossover()
            yield f"scope {scope}, save and restore", _save_and_restore()
            hvd.shutdown()


def uses_nccl() -> bool:
    """Whether Horovod averages the backend's GPU tensors with NCCL."""
    return bool(hvd.nccl_built())


def steps_on_gpu(node_size: int) -> str:
    """Train by all-reduce and by gossip; return what is wrong, or an empty text. All ranks call."""
    hvd.init(horovod_scope="node", node_size=node_size)
    problems = _allreduce(), _crossover(), _placement()
    hvd.shutdown()
    return "; ".join(filter(None, problems))


def _on_the_cpu() -> AbstractContextManager[object]:
    """Keep models off a GPU, which NCCL would not let the ranks share."""
    if not GPUS.count():
        return nullcontext()
    scope = keras.device if framework().name == "torch" else import_module("tensorflow").device
    on_the_cpu: AbstractContextManager[object] = scope("cpu:0")
    return on_the_cpu


def _placement() -> str:
    """Keras puts new weights on the GPU."""
    weight = keras.layers.Dense(1).add_weight(name="placed", shape=(1,))
    device = f"{(weight if hasattr(weight, 'device') else weight.value).device}"
    return "Keras has put the weights on the CPU" if "cpu" in device.lower() else ""


def _mean_output(_: Any, output: Any) -> Any:
    """A loss whose gradient is the mean input."""
    return output


def _model(value: float, method: str) -> Any:
    """A compiled model of one weight."""
    inputs = keras.Input((1,))
    start = keras.initializers.Constant(value)
    outputs = keras.layers.Dense(1, use_bias=False, kernel_initializer=start)(inputs)
    model = keras.Model(inputs, outputs)
    optimizer = keras.optimizers.SGD(RATE, momentum=0.5)
    model.compile(optimizer=hvd.DistributedOptimizer(optimizer, method=method), loss=_mean_output)
    return model


def _fit(model: Any, gradient: float, epochs: int = 1, *callbacks: Any) -> None:
    """Train epochs of one step each, whose gradient is the given number on this rank."""
    inputs = np.full((2, 1), gradient, np.float32)
    model.fit(
        inputs,
        np.zeros_like(inputs),
        batch_size=2,
        epochs=epochs,
        verbose=0,
        callbacks=list(callbacks),
    )


def _weight(model: Any) -> float:
    return float(model.get_weights()[0][0, 0])


def _mean(value: float) -> float:
    """The mean of a number over all ranks."""
    return float(np.mean([float(one) for one in hvd.allgather_object(value, name="mean")]))


def _allreduce() -> str:
    """The step is that of the mean gradient over all ranks."""
    model = _model(1.0, "allreduce")
    _fit(model, float(hvd.rank()))
    wanted = 1.0 - RATE * (hvd.size() - 1) / 2
    return (
        "" if abs(_weight(model) - wanted) < 1e-5 else f"weight {_weight(model)}, expected {wanted}"
    )


def _crossover() -> str:
    """Gossip keeps the mean of all replicas and brings them together."""
    model = _model(float(hvd.node()), "crossover")
    before = _mean(_weight(model))
    _fit(model, 0.0, 6, hvd.callbacks.GossipCallback(merge="end", distance=False))
    wrong = abs(_weight(model) - before)
    return "" if wrong < 1e-6 else f"the mean of all replicas moved by {wrong}"


def _save_and_restore() -> str:
    """A checkpoint brings back the weight and the momentum of every rank."""
    with tempfile.TemporaryDirectory(prefix="gossip_hvd_selftest_") as folder:
        shared = Path(hvd.broadcast_object(folder, root_rank=0, name="folder"))
        model = _model(float(hvd.node()), "crossover")
        _fit(model, 1.0, 1, hvd.callbacks.GossipCheckpoint(shared))
        _fit(model, 1.0)
        after = _weight(model)
        model = _model(-7.0, "crossover")
        _fit(model, 1.0, 2, hvd.callbacks.GossipCheckpoint(shared))
        hvd.barrier()
        return "" if _weight(model) == after else f"weight {_weight(model)}, expected {after}"

"""Chooses a rank's device and precision, and warns of a GPU that the program cannot use."""

from __future__ import annotations

import os
import socket
import sys
from contextlib import nullcontext
from typing import Any

from gossip_hvd.info.launch import gpus

BFLOAT16 = (8, 0)
"""The first compute capability with that type, which needs no loss scaling."""

TOO_SMALL = "this example's model is so small that it always trains on the CPU"
REMEDIES = {
    "PyTorch": "install one that has, and rebuild Horovod",
    "TensorFlow": 'see docs/reference/installing.md, "Keras on a GPU"',
}
"""For a build without CUDA. Installing TensorFlow's CUDA libraries would overwrite PyTorch's."""


def torch_device(local_rank: int) -> Any:
    """Make this rank's GPU PyTorch's current device, and return it; without one, the CPU."""
    import torch

    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device("cuda", local_rank % torch.cuda.device_count())
        torch.cuda.set_device(device)
    announce_torch(device, local_rank)
    return device


def mixed_precision(device: Any) -> Any:
    """Return a context in which a GPU that has bfloat16 computes in it; others keep float32."""
    import torch

    has_it = device.type == "cuda" and torch.cuda.get_device_capability(device) >= BFLOAT16
    return torch.autocast("cuda", torch.bfloat16) if has_it else nullcontext()


def announce_torch(device: Any, local_rank: int) -> None:
    """Name a device of PyTorch, such as the one that a trainer has chosen."""
    import torch

    if device.type == "cpu":
        announce_cpu(local_rank, _cause("PyTorch", has_cuda=bool(torch.version.cuda)))
    elif device.type == "cuda":
        _announce(local_rank, f"{device} ({torch.cuda.get_device_name(device)})")
    else:
        _announce(local_rank, f"{device}")


def tensorflow_gpu(local_rank: int) -> dict[str, Any]:
    """Show TensorFlow only this rank's GPU, and return its details; without one, none."""
    import tensorflow as tf

    found = tf.config.list_physical_devices("GPU")
    if not found:
        announce_cpu(local_rank, _cause("TensorFlow", has_cuda=tf.test.is_built_with_cuda()))
        return {}
    number = local_rank % len(found)
    tf.config.set_visible_devices(found[number], "GPU")
    tf.config.experimental.set_memory_growth(found[number], True)  # Ranks may share a GPU.
    details = tf.config.experimental.get_device_details(found[number])
    _announce(local_rank, f"GPU {number} ({details.get('device_name', 'no name')})")
    return details


def choose_for_keras(local_rank: int) -> tuple[int, ...]:
    """Choose this rank's device in the backend of Keras; return a GPU's compute capability."""
    import keras

    if keras.backend.backend() != "torch":
        return tuple(tensorflow_gpu(local_rank).get("compute_capability", ()))
    import torch

    device = torch_device(local_rank)
    return torch.cuda.get_device_capability(device) if device.type == "cuda" else ()


def announce_cpu(local_rank: int, cause: str = TOO_SMALL) -> None:
    """Say that the CPU trains; if the machine has a GPU, warn with the cause."""
    _announce(local_rank, "the CPU")
    if local_rank == 0 and (unused := gpus()):
        warning = f"Warning: {socket.gethostname()} has a GPU ({unused[0]}) that is not used"
        print(f"{warning}: {cause}.", file=sys.stderr, flush=True)


def _announce(local_rank: int, device: str) -> None:
    if local_rank == 0:
        print(f"The first rank of {socket.gethostname()} trains on {device}.", flush=True)


def _cause(framework: str, *, has_cuda: bool) -> str:
    """Return why a framework finds no GPU on a machine that has one."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible in ("", "-1"):
        return f"CUDA_VISIBLE_DEVICES={visible} hides it"
    if not has_cuda:
        return f"this build of {framework} has no CUDA; {REMEDIES[framework]}"
    return f"{framework} cannot open it; check the driver, CUDA's libraries and the job's GPUs"

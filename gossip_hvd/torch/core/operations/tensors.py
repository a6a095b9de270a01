"""Converts tensors of any layout, device and dtype to flat arrays that can be sent, and back."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

import ml_dtypes
import numpy as np
import torch

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.torch.core.operations.backend import on_supported_device

BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
SUPPORTED = {
    torch.bool,
    torch.uint8,
    torch.int8,
    torch.int16,
    torch.int32,
    torch.int64,
    torch.float16,
    torch.float32,
    torch.float64,
    torch.bfloat16,
    torch.complex64,
    torch.complex128,
}

FOR_HOROVOD = {torch.bfloat16: torch.float32, torch.bool: torch.uint8}
"""What is sent in place of a dtype that Horovod does not know."""

SMALL_INTEGERS = {torch.uint8, torch.int8, torch.int16}

NATIVE = {torch.float16, torch.float32, torch.float64, torch.int32, torch.int64}
"""The dtypes that Horovod can send and reduce."""


def staged(tensor: torch.Tensor) -> torch.Tensor:
    """The tensor itself if MPI can send it as it is, else a copy in host memory.

    Raises:
        ValueError: for a dtype or layout that cannot be sent.
    """
    if are_plain([tensor], on_gpus=False, most=sys.maxsize):
        return tensor
    return _real(tensor).cpu().resolve_neg().contiguous()


def are_plain(tensors: Iterable[torch.Tensor], on_gpus: bool, most: int) -> bool:
    """Return whether Horovod can take these tensors as they are.

    Args:
        tensors: of one operation.
        on_gpus: whether Horovod carries out operations on GPUs, and not on the CPU.
        most: the limit for each tensor's elements.
    """
    for tensor in tensors:
        is_native = tensor.dtype in NATIVE and tensor.layout is torch.strided
        if not (is_native and (tensor.is_cuda if on_gpus else tensor.is_cpu)):
            return False
        if tensor.requires_grad or tensor.is_neg() or not tensor.is_contiguous():
            return False
        if tensor.numel() > most:
            return False
    return True


def staged_for_horovod(tensor: torch.Tensor, reducing: bool) -> torch.Tensor:
    """Return what ``staged`` does, for Horovod, which accepts the devices that it was built for.

    It knows no bfloat16, booleans or complex numbers, and is ``reducing`` no small integers.
    """
    tensor = on_supported_device(_real(tensor))
    tensor = tensor.to(FOR_HOROVOD.get(tensor.dtype, tensor.dtype))
    if reducing and tensor.dtype in SMALL_INTEGERS:
        tensor = tensor.int()
    return tensor.resolve_neg().contiguous()


def _real(tensor: torch.Tensor) -> torch.Tensor:
    """The tensor without its history; a complex number becomes a pair."""
    tensor = tensor.detach()
    if tensor.dtype not in SUPPORTED or tensor.layout != torch.strided:
        raise ValueError(f"Tensor type {tensor.type()} is not supported.")
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def restored(result: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    """A result, converted to the dtype and device of the tensor that the caller gave."""
    if result.dtype is like.dtype and result.is_cpu and like.is_cpu:
        return result
    if like.is_complex():
        result = torch.view_as_complex(result.contiguous())
    return result.to(device=like.device, dtype=like.dtype)


def overwrite(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """``copy_``, also into a tensor of ``expand()``, whose elements share their memory.

    Raises:
        ValueError: if such elements would get different values.
    """
    if 0 in tensor.stride():
        once = tuple(slice(None if stride else 1) for stride in tensor.stride())
        if not values.isclose(values[once], rtol=0, atol=0, equal_nan=True).all():
            raise ValueError(
                f"a tensor of shape {tuple(tensor.shape)} was made by expand(), and cannot hold "
                "the values of other ranks: give it memory of its own by clone()."
            )
        tensor, values = tensor[once], values[once]
    if values.dtype == torch.float64:  # The tensor's device may lack it.
        values = values.to(tensor.dtype)
    tensor.copy_(values)


def array_of(tensor: torch.Tensor) -> Array:
    """The memory of a staged tensor as a 1-D array; nothing is copied."""
    if tensor.dtype == torch.bfloat16:
        return tensor.view(torch.int16).numpy().reshape(-1).view(BFLOAT16)
    return tensor.numpy().ravel()


def tensor_of(array: Array, shape: Any) -> torch.Tensor:
    """The memory of an array as a tensor; nothing is copied."""
    if array.dtype == BFLOAT16:
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16).reshape(shape)
    return torch.from_numpy(array).reshape(shape)

"""Converts tensors of any layout, device and dtype to flat arrays that can be sent, and back."""

from __future__ import annotations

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


def staged(
    tensor: torch.Tensor, *, for_horovod: bool = False, reducing: bool = False
) -> torch.Tensor:
    """The tensor itself if it can be sent as it is, else a copy that can.

    Args:
        tensor: any dense tensor.
        for_horovod: whether Horovod sends it, which accepts the devices that it was built for, but
            no bfloat16, booleans or complex numbers. Otherwise MPI does, from the host's memory.
        reducing: whether it is reduced; Horovod reduces no integers of less than 32 bits.

    Raises:
        ValueError: for a dtype or layout that cannot be sent.
    """
    tensor = tensor.detach()
    if tensor.dtype not in SUPPORTED or tensor.layout != torch.strided:
        raise ValueError(f"Tensor type {tensor.type()} is not supported.")
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    if for_horovod:
        tensor = on_supported_device(tensor).to(FOR_HOROVOD.get(tensor.dtype, tensor.dtype))
        if reducing and tensor.dtype in SMALL_INTEGERS:
            tensor = tensor.int()
    else:
        tensor = tensor.cpu()
    return tensor.resolve_neg().contiguous()


def restored(result: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    """A result, converted to the dtype and device of the tensor that the caller gave."""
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
    return tensor.numpy().reshape(-1)


def tensor_of(array: Array, shape: Any) -> torch.Tensor:
    """The memory of an array as a tensor; nothing is copied."""
    if array.dtype == BFLOAT16:
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16).reshape(shape)
    return torch.from_numpy(array).reshape(shape)

"""Which values of PyTorch saved and broadcast state may contain, and how they are converted."""

from __future__ import annotations

import re
from typing import Any

import numpy as np
import torch

from gossip_hvd.checkpoint.value_types import (
    COMMON,
    OBJECT,
    Kind,
    Kinds,
    address_of,
    class_of,
    exactly,
    refuse_others,
)
from gossip_hvd.errors import CheckpointError
from gossip_hvd.torch.core.operations.trusted import TRUSTED

TENSORS = (torch.Tensor,)
"""The types that are stored as tensors. A ``Parameter`` is converted first, see ``KINDS``."""

CPU = torch.device("cpu")

RARE_DTYPES = re.compile(r"torch\.(complex32|bits\w+|float4_\w+|float8_(?!e4m3fn$|e5m2$)\w+)")
"""Those that files have no name for; their bits are saved as integers."""


def on_the_host(tensor: torch.Tensor, where: str) -> torch.Tensor:
    """A tensor's values, contiguous in the host's memory.

    Args:
        tensor: a dense tensor on any device.
        where: its place in the state, for errors.

    Raises:
        CheckpointError: for a tensor that is not plain, such as one of device "meta".
    """
    if tensor.layout != torch.strided or tensor.is_quantized or tensor.is_nested or tensor.is_meta:
        raise CheckpointError(
            f"{where} is a {tensor.type()} ({tensor.layout}, device {tensor.device}), which cannot "
            "be saved: give a dense tensor with values."
        )
    return tensor.detach().to("cpu").resolve_conj().resolve_neg().contiguous()


def _from_name(kind: type) -> Any:
    """A function that finds a value by its name in ``torch``: torch.float32 for "float32"."""

    def find(name: Any) -> Any:
        found = getattr(torch, name) if isinstance(name, str) and name.isidentifier() else None
        if type(found) is not kind:
            raise ValueError(f"{name!r:.40} is no {kind.__name__}")
        return found

    return find


def _name_of(value: Any) -> str:
    """The name of a value in ``torch``."""
    return str(value).removeprefix("torch.")


def _from_array(array: np.ndarray[Any, Any]) -> torch.Tensor | list[Any]:
    """A tensor; the dtype's name and signed integers if this PyTorch lacks the unsigned ones."""
    if array.dtype.kind == "u" and not hasattr(torch, array.dtype.name):
        return [array.dtype.str, _from_array(array.view(f"i{array.itemsize}"))]
    try:
        return torch.from_numpy(np.array(array, order="C"))
    except TypeError as error:
        raise ValueError(f"which cannot be saved: {error}") from None


def _to_array(saved: torch.Tensor | list[Any]) -> np.ndarray[Any, Any]:
    array: np.ndarray[Any, Any] = (
        saved[1].numpy().view(saved[0]) if isinstance(saved, list) else saved.numpy()
    )
    return array


def _is_sparse(tensor: torch.Tensor) -> bool:
    return "sparse" in str(tensor.layout)


def _sparse_parts(tensor: torch.Tensor) -> list[Any]:
    """Layout, shape, indices and values. Repeated rows stay, since their sum would round."""
    tensor = tensor.detach()
    if tensor.is_sparse:
        parts = [tensor._indices(), tensor._values(), tensor.is_coalesced()]
    elif tensor.layout in (torch.sparse_csr, torch.sparse_bsr):
        parts = [tensor.crow_indices(), tensor.col_indices(), tensor.values()]
    else:
        parts = [tensor.ccol_indices(), tensor.row_indices(), tensor.values()]
    return [tensor.layout, tensor.shape, *parts]


@torch.inference_mode(False)
def _sparse_tensor(saved: list[Any]) -> torch.Tensor:
    layout, shape, *parts = saved
    how: dict[str, Any] = {"size": shape, "check_invariants": True}
    if layout != torch.sparse_coo:
        return torch.sparse_compressed_tensor(*parts, layout=layout, device="cpu", **how)
    indices, values, is_coalesced = parts
    return torch.sparse_coo_tensor(indices, values, device="cpu", **how)._coalesced_(is_coalesced)


def _quantized_parts(tensor: torch.Tensor) -> list[Any]:
    """Codes, scale and zero point; with several of these, also their axis."""
    if tensor.dtype not in (torch.qint8, torch.quint8, torch.qint32):
        raise ValueError("whose codes are packed: save its int_repr()")
    if tensor.qscheme() == torch.per_tensor_affine:
        return [tensor.int_repr(), tensor.q_scale(), tensor.q_zero_point()]
    points = tensor.q_per_channel_zero_points()
    return [tensor.int_repr(), tensor.q_per_channel_scales(), points, tensor.q_per_channel_axis()]


def _quantized_tensor(saved: list[Any]) -> torch.Tensor:
    if len(saved) == 3:
        return torch._make_per_tensor_quantized_tensor(*saved)
    return torch._make_per_channel_quantized_tensor(*saved)


def _bits(tensor: torch.Tensor) -> list[Any]:
    integers = getattr(torch, f"int{8 * tensor.element_size()}")
    return [tensor.detach().view(integers), tensor.dtype]


def _has_attributes(tensor: torch.Tensor) -> bool:
    """Whether the program has given it some; PyTorch's own marks begin with an underscore."""
    return not all(name.startswith("_") for name in vars(tensor))


def _is_subclass(kind: type) -> bool:
    return issubclass(kind, torch.Tensor) and not hasattr(kind, "__del__")


def _subclass_parts(tensor: torch.Tensor) -> list[Any]:
    """Class, values and attributes; a wrapper has its values in attributes, and only a form."""
    kind = type(tensor)
    refuse_others(tensor, [*vars(tensor)])
    with torch._C.DisableTorchFunctionSubclass():
        values: Any = [tensor.shape, tensor.stride(), tensor.dtype]
        if kind.__torch_dispatch__ is torch.Tensor.__torch_dispatch__:
            values = tensor.detach()
        elif not hasattr(kind, "__tensor_flatten__"):
            raise ValueError("which does not say where its values are: give a plain tensor")
        return [address_of(kind), values, tensor.requires_grad, dict(vars(tensor))]


@torch.inference_mode(False)
def _subclass_tensor(saved: list[Any]) -> torch.Tensor:
    address, values, requires_grad, attributes = saved
    kind: Any = class_of(address)
    if not _is_subclass(kind):
        raise ValueError(f"{kind.__name__} is no class of tensors")
    if isinstance(values, torch.Tensor):
        made: torch.Tensor = torch.Tensor._make_subclass(kind, values, requires_grad)
    else:
        shape, strides, dtype = values
        made = torch.Tensor._make_wrapper_subclass(
            kind, shape, strides, dtype=dtype, device=CPU, requires_grad=requires_grad
        )
    vars(made).update(attributes)
    return made


KINDS: Kinds = (
    *COMMON,
    Kind(
        "torch.Parameter",
        lambda kind: kind is torch.nn.Parameter,
        lambda p: [p.detach(), p.requires_grad],
        lambda saved: torch.nn.Parameter(saved[0], requires_grad=saved[1]),
    ),
    Kind("torch.Size", lambda kind: kind is torch.Size, list, torch.Size),
    Kind("torch.dtype", lambda kind: kind is torch.dtype, _name_of, _from_name(torch.dtype)),
    Kind("torch.layout", lambda kind: kind is torch.layout, _name_of, _from_name(torch.layout)),
    Kind(
        "torch.memory_format",
        lambda kind: kind is torch.memory_format,
        _name_of,
        _from_name(torch.memory_format),
    ),
    Kind("torch.device", lambda kind: kind is torch.device, str, torch.device),
    exactly(np.ndarray, _from_array, _to_array),
    Kind("torch.sparse", lambda _: False, _sparse_parts, _sparse_tensor, tensors=_is_sparse),
    Kind(
        "torch.quantized",
        lambda _: False,
        _quantized_parts,
        _quantized_tensor,
        tensors=lambda tensor: tensor.is_quantized,
    ),
    Kind(
        "torch.bits",
        lambda _: False,
        _bits,
        lambda saved: saved[0].view(saved[1]),
        tensors=lambda tensor: bool(RARE_DTYPES.fullmatch(str(tensor.dtype))),
    ),
    Kind(
        "torch.subclass",
        lambda kind: kind is not torch.Tensor and _is_subclass(kind),
        _subclass_parts,
        _subclass_tensor,
        tensors=_has_attributes,
    ),
    OBJECT,
    *TRUSTED,
)
"""How each type of value is converted to plain values and tensors, and back."""

"""Which values of PyTorch saved and broadcast state may contain, and how they are converted."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from gossip_hvd.checkpoint.value_types import COMMON, OBJECT, Kind, Kinds, exactly
from gossip_hvd.errors import CheckpointError

TENSORS = (torch.Tensor,)
"""The types that are stored as tensors. A ``Parameter`` is converted first, see ``KINDS``."""


def on_the_host(tensor: torch.Tensor, where: str) -> torch.Tensor:
    """A tensor's values, contiguous in the host's memory.

    Args:
        tensor: a dense tensor on any device.
        where: its place in the state, for errors.

    Raises:
        CheckpointError: for a quantized tensor, or one of device "meta".
    """
    if tensor.layout != torch.strided or tensor.is_quantized or tensor.is_meta:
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
    OBJECT,
)
"""How each type of value is converted to plain values and tensors, and back."""

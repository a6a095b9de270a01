"""PyTorch's tensors as they are saved in checkpoints, and sent to nodes that join."""

from __future__ import annotations

import re

import torch

from gossip_hvd.checkpoint.content import Tensor
from gossip_hvd.checkpoint.format import Format
from gossip_hvd.checkpoint.tensors import TensorKind
from gossip_hvd.errors import CheckpointError
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.digests import digest_of
from gossip_hvd.torch.core.operations.pieces import bytes_of
from gossip_hvd.torch.core.operations.values import KINDS, TENSORS, on_the_host

KNOWN = {
    "BOOL": "bool",
    "U8": "uint8",
    "I8": "int8",
    "F8_E4M3": "float8_e4m3fn",
    "F8_E5M2": "float8_e5m2",
    "I16": "int16",
    "U16": "uint16",
    "F16": "float16",
    "BF16": "bfloat16",
    "I32": "int32",
    "U32": "uint32",
    "F32": "float32",
    "I64": "int64",
    "U64": "uint64",
    "F64": "float64",
    "C64": "complex64",
    "C128": "complex128",
}
"""PyTorch's dtypes by their names in safetensors."""

DTYPES = {name: getattr(torch, one) for name, one in KNOWN.items() if hasattr(torch, one)}
NAMES = {dtype: name for name, dtype in DTYPES.items()}


def to_saved(tensor: torch.Tensor, name: str) -> Tensor:
    """A tensor's values in the host's memory.

    Args:
        tensor: on any device.
        name: its place in the state, for errors.

    Raises:
        CheckpointError: for a tensor that cannot be saved.
    """
    plain = on_the_host(tensor, name)
    if tensor.dtype not in NAMES:
        raise CheckpointError(f"{name} is a {tensor.type()}, which cannot be saved.")
    data = bytes_of(plain).numpy()
    return Tensor(TensorKind(NAMES[tensor.dtype], tuple(tensor.shape)), data)


@torch.inference_mode(False)
def from_saved(tensor: Tensor) -> torch.Tensor:
    """The saved tensor, in the same memory.

    Raises:
        CheckpointError: for a dtype that this version of PyTorch lacks.
    """
    if tensor.kind.dtype not in DTYPES:
        name = KNOWN[tensor.kind.dtype]
        raise CheckpointError(
            f"a saved tensor has dtype {name}, which needs PyTorch {compat.NEWER_DTYPES[name]} or "
            f"newer; this is {torch.__version__}."
        )
    dtype = DTYPES[tensor.kind.dtype]
    if not tensor.data.size:  # PyTorch cannot view an empty array as another dtype.
        return torch.empty(tensor.kind.shape, dtype=dtype, device="cpu")
    return torch.from_numpy(tensor.data).view(dtype).reshape(tensor.kind.shape)


class _TorchFormat(Format):
    """Describes and hashes tensors without copying them to the host."""

    def kind_of(self, tensor: torch.Tensor, name: str) -> TensorKind:
        if tensor.layout != torch.strided or tensor.dtype not in NAMES:
            return super().kind_of(tensor, name)  # It raises the error.
        return TensorKind(NAMES[tensor.dtype], tuple(tensor.shape))

    def has_values(self, tensor: torch.Tensor) -> bool:
        return not tensor.is_meta

    def digest_of(self, tensor: torch.Tensor) -> str:
        return digest_of(tensor)

    def group_of(self, name: str) -> str:
        """An optimizer's state of one parameter is a group: Adam divides its two moments."""
        found = re.match(r".+/state/\d+/", name)
        return found.group() if found else name


FORMAT = _TorchFormat(TENSORS, to_saved, from_saved, KINDS)
"""How PyTorch's tensors and other values are saved."""

"""PyTorch's tensors as they are saved in checkpoints, and sent to nodes that join."""

from __future__ import annotations

import torch

from gossip_hvd.checkpoint.content import Tensor
from gossip_hvd.checkpoint.format import Format
from gossip_hvd.checkpoint.tensors import TensorKind
from gossip_hvd.errors import CheckpointError
from gossip_hvd.torch.operations.values import KINDS, TENSORS, on_the_host

DTYPES = {
    "BOOL": torch.bool,
    "U8": torch.uint8,
    "I8": torch.int8,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "I16": torch.int16,
    "U16": torch.uint16,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I32": torch.int32,
    "U32": torch.uint32,
    "F32": torch.float32,
    "I64": torch.int64,
    "U64": torch.uint64,
    "F64": torch.float64,
    "C64": torch.complex64,
    "C128": torch.complex128,
}
"""PyTorch's dtypes by their names in safetensors."""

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
    data = plain.reshape(-1).view(torch.uint8).numpy()
    return Tensor(TensorKind(NAMES[tensor.dtype], tuple(tensor.shape)), data)


@torch.inference_mode(False)
def from_saved(tensor: Tensor) -> torch.Tensor:
    """The saved tensor, in the same memory."""
    dtype = DTYPES[tensor.kind.dtype]
    if not tensor.data.size:  # PyTorch cannot view an empty array as another dtype.
        return torch.empty(tensor.kind.shape, dtype=dtype, device="cpu")
    return torch.from_numpy(tensor.data).view(dtype).reshape(tensor.kind.shape)


FORMAT = Format(TENSORS, to_saved, from_saved, KINDS)
"""How PyTorch's tensors and other values are saved."""

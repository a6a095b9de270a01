"""NumPy arrays as they are saved in checkpoints, and sent to nodes that join."""

from __future__ import annotations

import numpy as np

from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.checkpoint.content import Tensor
from gossip_hvd.checkpoint.format import Format
from gossip_hvd.checkpoint.tensors import TensorKind
from gossip_hvd.errors import CheckpointError

DTYPES = {
    "BOOL": "bool",
    "BF16": "bfloat16",
    **{f"U{bits}": f"uint{bits}" for bits in (8, 16, 32, 64)},
    **{f"I{bits}": f"int{bits}" for bits in (8, 16, 32, 64)},
    **{f"F{bits}": f"float{bits}" for bits in (16, 32, 64)},
    **{f"C{bits}": f"complex{bits}" for bits in (64, 128)},
}
"""The names of NumPy's dtypes, by their names in safetensors files."""

NAMES = {dtype: name for name, dtype in DTYPES.items()}
"""The inverse of ``DTYPES``."""


def to_saved(array: Array, name: str) -> Tensor:
    """An array's values.

    Args:
        array: of any shape.
        name: its place in the state, for errors.

    Raises:
        CheckpointError: for a dtype that cannot be saved.
    """
    if array.dtype.name not in NAMES:
        raise CheckpointError(f"{name} is an array of {array.dtype}, which cannot be saved.")
    plain = np.require(array, requirements="C")
    return Tensor(
        TensorKind(NAMES[array.dtype.name], array.shape), plain.reshape(-1).view(np.uint8)
    )


def from_saved(tensor: Tensor) -> Array:
    """The saved array, in the same memory."""
    dtype = dtype_of(DTYPES[tensor.kind.dtype])
    return tensor.data.view(dtype).reshape(tensor.kind.shape)


FORMAT = Format((np.ndarray,), to_saved, from_saved)
"""How arrays and other values are saved."""

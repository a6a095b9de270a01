"""What differs between the supported versions of NumPy."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

CASTS_REPORT_OVERFLOW = np.lib.NumpyVersion(np.__version__) >= "1.24.0"


def cast_into(values: NDArray[Any], out: NDArray[Any]) -> None:
    """Copy values into an array of another dtype.

    Raises:
        FloatingPointError: if a finite value becomes infinite in one of NumPy's own dtypes.
    """
    with np.errstate(over="raise"):
        out[...] = values
    if CASTS_REPORT_OVERFLOW or out.dtype.kind != "f" or out.itemsize >= values.itemsize:
        return
    infinite = np.isinf(out)
    if infinite.any() and np.isfinite(values[infinite]).any():
        raise FloatingPointError("overflow encountered in cast")


def reshaped_view(array: NDArray[Any], *shape: int) -> NDArray[Any]:
    """``array.reshape(shape, copy=False)``, which NumPy has from 2.1 on.

    Raises:
        ValueError: if no view has this shape.
    """
    view = array.reshape(shape)
    if view.size and not np.may_share_memory(view, array):
        raise ValueError(f"an array with strides {array.strides} has no view of shape {shape}")
    return view

"""Reads and writes the variables of a Keras optimizer, for the merge after gossip.

It is the ``OptimizerState`` of ``engine/weights/optimizer_state.py``. The variables include those
of inner optimizers, the count of steps, and a dynamic loss scale.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.weights.optimizer_state import Entries
from gossip_hvd.tensorflow.keras.versions import ops, version_of
from gossip_hvd.tensorflow.variables import dtype_name


class KerasOptimizerState:
    """Gives the engine copies of an optimizer's variables, and takes them back."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer

    @property
    def variables(self) -> list[Any]:
        """The optimizer's variables that the ranks share, in an order that is equal on all."""
        return [*self._optimizer._local.shared_state(self._optimizer)]

    def why_no_merge(self) -> str:
        """Return why a mean over nodes would be no valid state; empty if it would."""
        optimizer = self._optimizer
        shapes = {tuple(one.shape) for one in version_of(optimizer).trained(optimizer)}
        for variable in self.variables:
            shape, dtype = tuple(variable.shape), dtype_name(variable)
            is_number = not shape and "complex" not in dtype
            if not (is_number or ("float" in dtype and shape in shapes)):
                kind = type(optimizer).__name__
                return f"the state {variable.name!r} of {kind} has no mean over the nodes"
        return ""

    def read(self) -> list[Entries]:
        """Return one entry for each variable."""
        return [{"values": _copy_of(variable)} for variable in self.variables]

    def write(self, groups: Sequence[Entries | None]) -> None:
        """Take merged entries, in the order of ``read``."""
        for variable, entries in zip(self.variables, groups, strict=True):
            assert entries is not None, "an optimizer is built with the same variables everywhere"
            variable.assign(ops.cast(ops.convert_to_tensor(entries["values"]), variable.dtype))


def _copy_of(variable: Any) -> Array:
    is_narrow = "float" in dtype_name(variable) and dtype_name(variable) != "float64"
    return np.array(ops.convert_to_numpy(variable), np.float32 if is_narrow else np.float64)

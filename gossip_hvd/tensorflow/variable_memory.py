"""The memory of the engine for TensorFlow variables: flat bytes, copied in and out once a step.

Nothing here shares memory with a variable: TensorFlow may move variables at any time, and a tensor
that a user has read must keep its value. Inside a training step the values come from the graph in
place of the variables, and the new values go back to it: see ``use_values``.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from gossip_hvd.buffer.layout import ALIGN, Field, Layout
from gossip_hvd.buffer.memory import PlainMemory
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS

NAMES = ("float16", "float32", "float64", "bfloat16")
"""The dtypes that can be exchanged."""

COMPLEX = {"complex64": "float32", "complex128": "float64"}
"""Complex dtypes, and those of their real and imaginary parts."""


def field_of(name: str, variable: Any) -> Field:
    """The field of a variable in the layout; a complex number becomes a pair.

    Raises:
        ConfigError: for a dtype that cannot be averaged.
    """
    dtype = native(variable).dtype.name
    shape = tuple(map(int, variable.shape))
    if dtype in COMPLEX:
        dtype, shape = COMPLEX[dtype], (*shape, 2)
    if dtype not in NAMES:
        raise ConfigError(
            f"variable {name!r} is {dtype}: only floating and complex variables can be averaged. "
            "Make it untrainable."
        )
    return Field(name, dtype, math.prod(shape), dtype_of(dtype).itemsize, shape=shape)


def native(variable: Any) -> Any:
    """The ``tf.Variable`` itself, or that of a Keras variable."""
    return variable if isinstance(variable, tf.Variable) else variable.value


class TensorFlowMemory(PlainMemory):
    """A flat array for each slot, filled from variables and copied back; see ``buffer.memory``.

    Args:
        layout: of the variables.
        variables: those of each slot, in the layout's order; None where there is none.
    """

    def __init__(self, layout: Layout, variables: Mapping[str, Sequence[Any]]) -> None:
        self._variables = {s: [_native_or_none(v) for v in vs] for s, vs in variables.items()}
        shapes = [tuple(v.shape) for v in self._variables[WEIGHTS]]
        super().__init__()
        self._places: dict[str, list[Array]] = {}
        for slot in variables:
            flat = self[slot] = np.zeros(layout.nbytes, np.uint8)
            self._places[slot] = [
                flat[start : start + f.nbytes].view(_dtype(v)).reshape(shape)
                for f, start, v, shape in zip(
                    layout.fields, layout.offsets, self._variables[WEIGHTS], shapes, strict=True
                )
            ]
        self._given: dict[str, Mapping[int, Array]] = {}
        self._current: set[str] = set()
        self._changed: set[str] = set()

    def load(self, slots: Iterable[str]) -> None:
        """Copy the variables into the flat bytes, unless they are there already."""
        for slot in slots:
            if slot in self._current:
                continue
            # The caller may be tracing a graph, but the variables must be read now.
            with tf.init_scope():
                for place, source in self._sources(slot):
                    if source is None:
                        place[...] = 0
                    else:
                        np.copyto(place, source)
            if slot in self._given:
                self._current.add(slot)

    def save(self, slots: Iterable[str]) -> None:
        """Copy the flat bytes back to the variables; inside a training step the graph does it."""
        for slot in slots:
            if slot in self._given:
                self._changed.add(slot)
                continue
            with tf.init_scope():
                for i, variable in self.variables(slot).items():
                    variable.assign(_aligned_copy(self._places[slot][i]))

    @property
    def readable(self) -> bool:
        """False within a training step whose graph has not handed over the weights."""
        return not self._given or WEIGHTS in self._given

    def variables(self, slot: str) -> dict[int, Any]:
        """TensorFlow's variables of a slot, by position in the layout."""
        return {i: v for i, v in enumerate(self._variables[slot]) if v is not None}

    def use_values(self, values: dict[str, Mapping[int, Array]]) -> None:
        """Work on these values in place of the variables, until ``use_variables``.

        Args:
            values: by slot and position in the layout.
        """
        self._given = values
        self._current.clear()
        self._changed.clear()

    def read_again(self) -> None:
        """Replace the values given to ``use_values`` by those that the variables have now."""
        with tf.init_scope():
            for slot in self._given.keys() - {GRADIENTS}:
                found = {i: np.asarray(v.read_value()) for i, v in self.variables(slot).items()}
                self._given[slot] = found
        self._current.clear()

    def values_of(self, slot: str) -> dict[int, Array]:
        """The present values of a slot that was given to ``use_values``."""
        given = self._given[slot]
        if slot not in self._changed:
            return dict(given)
        return {i: _aligned_copy(self._places[slot][i]) for i in given}

    def use_variables(self) -> None:
        """Work on the variables again."""
        self._given = {}
        self._current.clear()
        self._changed.clear()

    def _sources(self, slot: str) -> Iterable[tuple[Array, Array | None]]:
        """Each place of a slot with the values that belong there, None for zeros."""
        places = self._places[slot]
        if slot in self._given:
            given = self._given[slot]
            return ((place, given.get(i)) for i, place in enumerate(places))
        variables = self._variables[slot]
        if not any(v is not None for v in variables):
            return ()
        return (
            (place, None if v is None else np.asarray(v.read_value()))
            for place, v in zip(places, variables, strict=True)
        )


def _native_or_none(variable: Any) -> Any:
    return None if variable is None else native(variable)


def _dtype(variable: Any) -> np.dtype[Any]:
    return dtype_of(variable.dtype.name)


def _aligned_copy(values: Array) -> Array:
    """A copy that TensorFlow can use as it is; it copies arrays that are not aligned."""
    raw = np.empty(values.nbytes + ALIGN, np.uint8)
    start = -raw.ctypes.data % ALIGN
    copy = raw[start : start + values.nbytes].view(values.dtype).reshape(values.shape)
    np.copyto(copy, values)
    return copy

"""The memory of the engine for TensorFlow variables: flat bytes, copied in and out once a step.

Nothing here shares memory with a variable: TensorFlow may move variables at any time, and a tensor
that a user has read must keep its value. Inside a training step the values come from the graph in
place of the variables, and the new values go back to it: see ``use_values``.

Variables on a GPU are joined there, cross to the host as one tensor, and are split there again.

Averaged gradients go back without a copy, since the optimizer's step waits for them. If the program
still holds one of these tensors in the next step, that step gets new memory.
"""

from __future__ import annotations

import math
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import numpy as np
import tensorflow as tf
from tensorflow.python.eager import context

from gossip_hvd.adapter.variables.overlap import buckets_of
from gossip_hvd.buffer.layout import ALIGN, Field, Layout
from gossip_hvd.buffer.memory import Bytes, PlainMemory, aligned_bytes
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS

NAMES = ("float16", "float32", "float64", "bfloat16")
"""The dtypes that can be exchanged."""

COMPLEX = {"complex64": "float32", "complex128": "float64"}
"""Complex dtypes, and those of their real and imaginary parts."""

PACKED = 1 << 17
"""Bytes from which a field on the host is not packed, since that copies it once more."""

SHARED = 1 << 14
"""Bytes up to which a copy of an array costs less than to share its memory with a tensor."""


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


def tensor_sharing(array: Array) -> Any:
    """Return an array as a tensor, which shares a large array's memory where it can."""
    is_plain = array.dtype.kind in "fiu" and array.dtype.isbuiltin == 1 and array.flags.writeable
    if array.nbytes > SHARED and is_plain and array.ctypes.data % ALIGN == 0:
        return tf.experimental.dlpack.from_dlpack(array.__dlpack__())
    return tf.convert_to_tensor(array)


def native(variable: Any) -> Any:
    """The ``tf.Variable`` itself, or that of a Keras variable."""
    return variable if isinstance(variable, tf.Variable) else variable.value


def remote_device(variable: Any) -> str:
    """Return the name of a variable's device; empty if that is the one on which Python runs."""
    spec = tf.DeviceSpec.from_string(variable.device)
    is_host = (spec.device_type or "CPU", spec.device_index or 0) == ("CPU", 0)
    return "" if is_host else str(variable.device)


def temporary_copy(variable: Any) -> Any:
    """Return the handle of a copy of a variable, which each run of the graph makes and frees."""
    with tf.device(variable.device):
        handle = tf.raw_ops.VarHandleOp(
            dtype=variable.dtype, shape=variable.shape, shared_name=context.anonymous_name()
        )
        tf.raw_ops.AssignVariableOp(resource=handle, value=variable.read_value())
    return handle


class Pack:
    """Fields of one dtype that leave a graph as one tensor, and come back as one.

    Args:
        layout: gives the fields their addresses.
        variables: those of the fields, by ascending position in the layout.
    """

    def __init__(self, layout: Layout, variables: Mapping[int, Any]) -> None:
        self.fields = tuple(variables)
        self.dtype = variables[self.fields[0]].dtype
        self._shapes = [tuple(variable.shape) for variable in variables.values()]
        self._sizes = [math.prod(shape) for shape in self._shapes]
        self._shape = self._shapes[0] if len(variables) == 1 else (sum(self._sizes),)
        self._numpy_dtype = dtype_of(self.dtype.name)
        device, *others = {*map(remote_device, variables.values())}
        self._device = "" if others else device
        # The layout has padding between some fields, and the tensor has none.
        self._runs: list[slice] = []
        for i in self.fields:
            start = layout.offsets[i]
            stop = start + layout.fields[i].nbytes
            if self._runs and self._runs[-1].stop == start:
                start = self._runs.pop().start
            self._runs.append(slice(start, stop))
        self._nbytes = sum(run.stop - run.start for run in self._runs)

    def _on_device(self) -> AbstractContextManager[object]:
        scope: AbstractContextManager[object] = nullcontext()
        return tf.device(self._device) if self._device else scope

    def join(self, tensors: Mapping[int, Any]) -> Any:
        """Return the pack's tensor, given those of its fields."""
        with self._on_device():
            dense = [tf.cast(tf.convert_to_tensor(tensors[i]), self.dtype) for i in self.fields]
            if len(dense) == 1:
                return dense[0]
            return tf.concat([t if t.shape.rank == 1 else tf.reshape(t, [-1]) for t in dense], 0)

    def split(self, tensor: Any) -> dict[int, Any]:
        """Return the tensors of the fields, given the pack's."""
        with self._on_device():
            tensor = tf.ensure_shape(tensor, self._shape)
            parts = tf.split(tensor, self._sizes) if len(self.fields) > 1 else [tensor]
            return {
                i: part if part.shape.rank == len(shape) else tf.reshape(part, shape)
                for i, part, shape in zip(self.fields, parts, self._shapes, strict=True)
            }

    def write(self, flat: Bytes, values: Array) -> None:
        """Copy the pack's values to their addresses."""
        source, start = values.ravel().view(np.uint8), 0
        for run in self._runs:
            stop = start + run.stop - run.start
            flat[run] = source[start:stop]
            start = stop

    def read(self, flat: Bytes) -> Array:
        """Return a copy of the pack's values."""
        copy = aligned_bytes(self._nbytes)
        np.concatenate([flat[run] for run in self._runs], out=copy)
        return copy.view(self._numpy_dtype).reshape(self._shape)

    def view(self, flat: Bytes) -> Array:
        """Return the pack's values in place; a copy if there is padding between them."""
        if len(self._runs) > 1:
            return self.read(flat)
        return flat[self._runs[0]].view(self._numpy_dtype).reshape(self._shape)


class TensorFlowMemory(PlainMemory):
    """A flat array for each slot, filled from variables and copied back; see ``buffer.memory``.

    Args:
        layout: of the variables.
        variables: those of each slot, in the layout's order; None where there is none.
    """

    def __init__(self, layout: Layout, variables: Mapping[str, Sequence[Any]]) -> None:
        super().__init__({slot: aligned_bytes(layout.nbytes, np.zeros) for slot in variables})
        self._layout = layout
        self._variables = {
            slot: {i: native(v) for i, v in enumerate(listed) if v is not None}
            for slot, listed in variables.items()
        }
        self._bucket_of = {i: bucket for bucket in buckets_of(layout) for i in bucket}
        self._devices = {i: remote_device(v) for i, v in self._variables[WEIGHTS].items()}
        self._packs: dict[tuple[int, ...], Pack] = {}
        self._exported: Callable[[], Bytes | None] = lambda: None
        self._lock = threading.Lock()
        self.use_variables()

    def packs(self, fields: Iterable[int]) -> list[Pack]:
        """Group fields, given in ascending order, for their way to the host and back.

        Those of a GPU make one pack for each dtype, and the others are in ``small_packs``.
        """
        groups: dict[object, list[int]] = {}
        on_host: list[int] = []
        for i in fields:
            key = self._devices[i], self._variables[WEIGHTS][i].dtype
            (groups.setdefault(key, []) if self._devices[i] else on_host).append(i)
        return [*(self._pack(*group) for group in groups.values()), *self.small_packs(on_host)]

    def small_packs(self, fields: Iterable[int]) -> list[Pack]:
        """Group fields, given in ascending order: in a graph, the small ones of each bucket."""
        groups: dict[object, list[int]] = {}
        is_eager = tf.executing_eagerly()
        for i in fields:
            is_alone = is_eager or self._layout.fields[i].nbytes >= PACKED
            key = i if is_alone else (self._bucket_of[i], self._variables[WEIGHTS][i].dtype)
            groups.setdefault(key, []).append(i)
        return [self._pack(*group) for group in groups.values()]

    def _pack(self, *fields: int) -> Pack:
        if fields not in self._packs:
            variables = {i: self._variables[WEIGHTS][i] for i in fields}
            self._packs[fields] = Pack(self._layout, variables)
        return self._packs[fields]

    def load(self, slots: Iterable[str]) -> None:
        """Copy the variables into the flat bytes, unless they are there already."""
        for slot in slots:
            self._make_writable(slot)
            if slot in self._current or not (slot in self._given or self._variables[slot]):
                continue
            values = self._given[slot] if slot in self._given else self._values_now(slot)
            if values is not self._staged.get(slot):
                for pack, array in values.items():
                    pack.write(self[slot], array)
            for i in set(self._bucket_of).difference(*(pack.fields for pack in values)):
                start = self._layout.offsets[i]
                self[slot][start : start + self._layout.fields[i].nbytes] = 0
            if slot in self._given:
                self._current.add(slot)

    def save(self, slots: Iterable[str]) -> None:
        """Copy the flat bytes back to the variables; inside a training step the graph does it."""
        for slot in slots:
            if slot in self._given:
                self._changed.add(slot)
                continue
            with tf.init_scope():
                for pack in self.packs(self._variables[slot]):
                    self.assign(slot, pack, pack.read(self[slot]))

    def assign(self, slot: str, pack: Pack, values: Any) -> None:
        """Give the variables of a pack these values."""
        for i, value in pack.split(values).items():
            self._variables[slot][i].assign(value, read_value=False)

    @property
    def readable(self) -> bool:
        """False within a training step whose graph has not handed over the weights."""
        return not self._given or WEIGHTS in self._given

    def variables(self, slot: str) -> dict[int, Any]:
        """TensorFlow's variables of a slot, by position in the layout."""
        return self._variables[slot]

    def read_variables(self, slot: str) -> dict[int, Any]:
        """Return their values as tensors."""
        return {i: variable.value() for i, variable in self._variables[slot].items()}

    def stage(self, slot: str, values: Mapping[Pack, Array]) -> None:
        """Copy a bucket into the flat bytes now, during backward; any thread may call."""
        self._make_writable(slot)
        for pack, array in values.items():
            pack.write(self[slot], array)
        self._staged.setdefault(slot, {}).update(values)

    def use_values(self, values: dict[str, dict[Pack, Array]] | None) -> None:
        """Work on these values in place of the variables, until ``use_variables``.

        Args:
            values: by slot; None for those that were given to ``stage``.
        """
        self._given = dict(self._staged) if values is None else values

    def read_again(self) -> None:
        """Replace the values given to ``use_values`` by those that the variables have now."""
        for slot in self._given.keys() - {GRADIENTS}:
            self._given[slot] = self._values_now(slot)
        self._current.clear()

    def values_of(self, slot: str, pack: Pack) -> Array:
        """The present values of a pack whose fields were given to ``use_values``."""
        if slot not in self._changed:
            if pack in self._given[slot]:
                return self._given[slot][pack]
            self.load([slot])  # It has come bucket by bucket.
        return pack.view(self._export_gradients()) if slot == GRADIENTS else pack.read(self[slot])

    def _export_gradients(self) -> Bytes:
        """Return the gradients' bytes as an array that lives as long as any view of it."""
        if (exported := self._exported()) is None:
            # A view refers to the first array that is no view of another array.
            exported = np.frombuffer(self[GRADIENTS].data, np.uint8)
            self._exported = weakref.ref(exported)
        return exported

    def _make_writable(self, slot: str) -> None:
        """Move the gradients to new memory if a tensor still uses the old; any thread may call."""
        with self._lock:
            if slot == GRADIENTS and self._exported() is not None:
                moved = aligned_bytes(self._layout.nbytes)
                moved[...] = self[slot]
                self[slot] = moved
                self._exported = lambda: None

    def use_variables(self) -> None:
        """Work on the variables again."""
        self._given = {}
        self._staged: dict[str, dict[Pack, Array]] = {}
        self._current: set[str] = set()
        self._changed: set[str] = set()

    def _values_now(self, slot: str) -> dict[Pack, Array]:
        with tf.init_scope():  # The caller may be tracing a graph.
            now = self.read_variables(slot)
            return {pack: np.asarray(pack.join(now)) for pack in self.packs(now)}

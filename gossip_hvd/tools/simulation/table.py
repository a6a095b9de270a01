"""The values of all nodes: one array for each name, with a row for each node."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from gossip_hvd.buffer.layout import Chunk, Layout, Span
from gossip_hvd.buffer.memory import PlainMemory
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.engine.weights.values import Values
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import RATE, Method


class Table:
    """The payload slots and the method's own arrays, each of shape (nodes, elements).

    Args:
        layout: of the model; all its tensors have one dtype.
        nodes: how many.
        method: has arrays of its own.
        slots: names of the payload slots.
    """

    def __init__(self, layout: Layout, nodes: int, method: Method, slots: Iterable[str]) -> None:
        dtypes = {field.dtype for field in layout.fields}
        if len(dtypes) != 1:
            raise ConfigError(f"the model has the dtypes {sorted(dtypes)}: expected one for all.")
        self.layout, self.nodes = layout, nodes
        self.dtype = dtype_of(dtypes.pop())
        self._shape = nodes, layout.nbytes // self.dtype.itemsize
        self.slots = {name: np.zeros(self._shape, self.dtype) for name in slots}
        self.arrays = {name: np.zeros(self._shape, self.dtype) for name in method.arrays}
        self.replicas = {name: np.zeros(self._shape, self.dtype) for name in method.replicas}
        self.everything = Chunk(-1, -1, 0, layout.nbytes, layout.fields[0].dtype)
        self.rates: float | Sequence[float] | None = None
        self._nodes: dict[int, Values] = {}

    def __getitem__(self, name: str) -> Array:
        """The values of one name; the learning rates are read-only."""
        if name == RATE:
            with self.node(0).opened(self.everything) as views:
                return np.broadcast_to(views[RATE], self._shape)
        return self.slots[name] if name in self.slots else self.arrays[name]

    def add_array(self, name: str) -> None:
        """Keep one more array of zeros beside the method's; call it before ``node``."""
        self.arrays[name] = np.zeros(self._shape, self.dtype)

    def learn(self, rates: float | Sequence[float]) -> None:
        """Set the learning rate of the next step: one for all tensors, or one for each."""
        first = self.node(0)
        first.learn(rates)
        self.rates = first.rates

    def node(self, number: int) -> Values:
        """One node's values, as the engine gives them to a method; no copy."""
        if number not in self._nodes:
            row = {name: whole[number].view(np.uint8) for name, whole in self.slots.items()}
            values = Values(PlainMemory(row), self.layout, [Span(0, self.layout.nbytes)])
            for mine, ours in ((values.arrays, self.arrays), (values.replicas, self.replicas)):
                mine.update((name, whole[number].view(np.uint8)) for name, whole in ours.items())
            self._nodes[number] = values
        self._nodes[number].rates = self.rates
        return self._nodes[number]

    def columns(self, cell: Chunk) -> slice:
        """The elements of a cell."""
        size = self.dtype.itemsize
        return slice(cell.start // size, cell.stop // size)


class Rows(dict[str, Array]):
    """A part of every array, as one long vector; it is gathered when a method first asks for it.

    Args:
        table: the values.
        index: which rows and columns.

    Example:
        The elements 4 to 6 of nodes 1 and 3, six numbers: ``Rows(table, ([1, 3], slice(4, 7)))``.
    """

    def __init__(self, table: Table, index: Any) -> None:
        self._table, self._index = table, index
        self._shapes: dict[str, tuple[int, ...]] = {}

    def __missing__(self, name: str) -> Array:
        whole = self._table[name]
        found = whole[self._index]
        self._shapes[name] = found.shape
        self[name] = found.copy().reshape(-1) if found.base is whole else found.reshape(-1)
        return self[name]

    def of(self, place: int, names: Iterable[str]) -> list[Array]:
        """The part of one node, by its place among those of the index."""
        return [self[name].reshape(self._shapes[name])[place] for name in names]

    def scatter(self) -> None:
        """Write everything back that a method has asked for."""
        for name, values in self.items():
            whole = self._table[name]
            if whole.flags.writeable:
                whole[self._index] = values.reshape(self._shapes[name])

"""Splits a model's gradients into a timely part and a late one, and puts their means together.

Two flat vectors of float32 numbers are averaged over the nodes. The *timely* one has a sketch of
each matrix (see ``directions``), and all small tensors. The *late* one has the matrices themselves.
Everything that is kept here follows from means alone, so it is equal on all nodes.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from gossip_hvd.buffer.calm import Calm
from gossip_hvd.buffer.directions import Directions, as_matrix
from gossip_hvd.buffer.layout import ALIGN, Field, Layout
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.buffer.mixing import Array, dtype_of

BLOCK = ALIGN // 4
"""Values that share a scale on the wire; each tensor begins a block."""

SKETCH, FEWEST = 0.25, 4
"""A sketch has at most this part of its matrix's values. With fewer directions it is unstable."""

AGREEMENT = 8
"""Rounds between two means of the directions. Processors of different kinds round differently, and
weak directions would magnify this until nodes step with different gradients."""

UNUSED = 0
"""The place in the timely vector that is not zero if a node has not stepped since the last one."""

REPLACED = 1
"""The same if the program has given a node other weights, perhaps with a new mask."""


@dataclass(frozen=True, slots=True)
class Tensor:
    """Where one tensor is, in the model and in the timely vector."""

    field: Field
    start: int
    timely: slice

    def read(self, memory: Memory, slot: str) -> Array:
        """Its values, flat."""
        stop = self.start + self.field.nbytes
        if (found := memory.stretch(slot, self.start, stop)) is None:
            memory.read(slot, self.start, stop, found := np.empty(self.field.nbytes, np.uint8))
        return found.view(dtype_of(self.field.dtype))

    def write(self, memory: Memory, slot: str, values: Array) -> None:
        """Replace its values."""
        flat = values.astype(dtype_of(self.field.dtype), copy=False).reshape(-1)
        memory.write(slot, self.start, self.start + flat.nbytes, flat.view(np.uint8))


@dataclass(frozen=True, slots=True)
class Matrix(Tensor):
    """A tensor of which only a sketch is timely.

    Attributes:
        late: its place in the late vector.
        directions: of its gradients.
        given: the factors of the timely part that the last step was given.
        free: the values whose mean gradient has not always been zero since the weights were set.
            Only these get a timely part, so that weights stay as they are if the program masks
            their gradients.
    """

    late: slice
    directions: Directions
    given: Array
    free: Array

    def of(self, late: Array) -> Array:
        """Its values in a late vector, as a matrix; no copy."""
        return late[self.late].reshape(self.free.shape)

    def timely_part(self) -> Array:
        """T, of the factors that are ``given``."""
        found = self.directions.product(self.given)
        found *= self.free
        return found

    def notice(self, mean: Array) -> None:
        """Note which values of a mean gradient are not zero."""
        np.logical_or(self.free, mean != 0, out=self.free)


class Split:
    """The split of one model.

    Args:
        layout: of the model.
        slot: of its gradients.
        directions: k; small matrices have fewer, and the smallest are timely as a whole.
        warm_up: see ``Calm``.

    Attributes:
        matrices: the tensors with a late part.
        calm: says which rounds overlap.
        timely_size: number of values in the timely vector.
        late_size: number of values in the late vector.
    """

    def __init__(self, layout: Layout, slot: str, directions: int, warm_up: int) -> None:
        self._slot = slot
        self.matrices: list[Matrix] = []
        self._small: list[Tensor] = []
        self.timely_size, self.late_size = BLOCK, 0
        for field, start in zip(layout.fields, layout.offsets, strict=True):
            if field.size:
                self._place(field, start, directions)
        self.calm = Calm(warm_up, len(self.matrices))

    def _place(self, field: Field, start: int, most: int) -> None:
        rows, columns = as_matrix(field.shape or (field.size,))
        count = min(most, int(SKETCH * field.size / (rows + columns)))
        small = count < min(most, FEWEST)
        size = field.size if small else count * (rows + columns)
        timely, self.timely_size = _behind(self.timely_size, size)
        if small:
            self._small.append(Tensor(field, start, timely))
            return
        late, self.late_size = _behind(self.late_size, field.size)
        given = np.zeros((2 * count, rows + columns), np.float32)
        directions, free = Directions(rows, columns, count), np.zeros((rows, columns), bool)
        self.matrices.append(Matrix(field, start, timely, late, directions, given, free))

    # One round ---------------------------------------------------------------------------------

    def take(
        self, memory: Memory, timely: Array, late: Array, *, stepped: bool, replaced: bool = False
    ) -> None:
        """Fill a node's two vectors; ``stepped`` says whether its last gradient had a step."""
        timely[UNUSED], timely[REPLACED] = not stepped, replaced
        with np.errstate(over="ignore", invalid="ignore"):
            for tensor in self._small:
                timely[tensor.timely] = tensor.read(memory, self._slot)
            for matrix in self.matrices:
                late[matrix.late] = matrix.read(memory, self._slot)
                matrix.directions.sketch(matrix.of(late), timely[matrix.timely])

    def give(self, memory: Memory, timely: Array, late: Array) -> None:
        """g ← T + (Ḡ′ − T′), where ′ is the round before; without T unless this one overlaps.

        Args:
            memory: gets the gradients.
            timely: the mean of this round.
            late: the mean of the round before; it is overwritten.
        """
        stepped, finite = not timely[UNUSED], bool(np.isfinite(timely).all())
        pending = self.calm.overlaps and stepped
        for matrix in self.matrices if timely[REPLACED] else ():
            matrix.free[...] = False
        trained = [bool(timely[matrix.timely].any()) for matrix in self.matrices]
        self.calm.count(trained, stepped=stepped, finite=finite)
        with np.errstate(over="ignore", invalid="ignore"):
            for tensor in self._small:
                tensor.write(memory, self._slot, timely[tensor.timely])
            for matrix in self.matrices:
                gradient, sketch = matrix.of(late), timely[matrix.timely]
                if pending:
                    given = matrix.timely_part()
                    matrix.notice(gradient)
                    gradient -= given
                else:
                    gradient[...] = 0
                if self.calm.overlaps:
                    matrix.given[...] = matrix.directions.factors(sketch)
                    gradient += matrix.timely_part()
                matrix.write(memory, self._slot, gradient)
                if finite:
                    matrix.directions.learn(sketch)

    def complete(self, memory: Memory, late: Array) -> None:
        """g ← g + Ḡ, in a round that does not overlap."""
        with np.errstate(over="ignore", invalid="ignore"):
            for matrix in self.matrices:
                matrix.notice(matrix.of(late))
                whole = matrix.read(memory, self._slot) + late[matrix.late]
                matrix.write(memory, self._slot, whole)

    # Every ``AGREEMENT`` rounds ----------------------------------------------------------------

    def propose(self, timely: Array) -> None:
        """Fill a node's timely vector with its directions, in place of sketches."""
        timely[...] = 0
        for matrix in self.matrices:
            matrix.directions.propose(timely[matrix.timely])

    def agree(self, timely: Array) -> None:
        """Take the mean of what all nodes have proposed."""
        for matrix in self.matrices:
            matrix.directions.agree(timely[matrix.timely])

    # Checkpoints -------------------------------------------------------------------------------

    def saved(self) -> Array:
        """A copy of all that is kept from round to round, as bytes."""
        return np.concatenate(self._kept())

    def restore(self, saved: Array) -> None:
        """Go on from the result of ``saved``."""
        kept = self._kept()
        ends = np.cumsum([array.size for array in kept])
        for array, values in zip(kept, np.split(saved, ends[:-1]), strict=True):
            array[...] = values
        for matrix in self.matrices:
            matrix.directions.left.orthonormalise()
            matrix.directions.right.orthonormalise()

    def _kept(self) -> list[Array]:
        arrays: list[Array] = [self.calm.rounds, self.calm.trained]
        for matrix in self.matrices:
            left, right = matrix.directions.left, matrix.directions.right
            arrays += matrix.given, matrix.free, left.memory, right.memory
        return [array.reshape(-1).view(np.uint8) for array in arrays]


def flat_layout(size: int) -> Layout:
    """The layout of one of the two vectors."""
    return Layout.blocks([Field("gradients", "float32", size, 4)])


def _behind(end: int, size: int) -> tuple[slice, int]:
    """The place of so many values at the end of a vector, and its new end."""
    return slice(end, end + size), end + -(-size // BLOCK) * BLOCK

"""Follows the few directions in which a matrix's gradients are largest, and projects onto them.

U has k orthonormal rows on one side of the matrix, V on the other. Of a gradient G only

    A = V Gᵀ   and   B = U G

are needed for its part in these directions, T = G − (I − UᵀU) G (I − VᵀV). They are linear in G, so
the mean of all nodes' A and B gives T of the mean gradient. They also improve the directions, by
one step of a power iteration with a memory S:

    X = (U Aᵀ) A ;   S ← μ S + X/‖X‖ ;   U ← the rows of S, made orthonormal

and likewise V from B. Nothing else is used, so nodes differ in their directions by rounding only.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from gossip_hvd import seeded_random
from gossip_hvd.buffer.mixing import Array

MU = 0.9

FLOOR = 1e-5
"""The weight of fixed random rows in S: they, not rounding, decide where gradients say nothing."""


def as_matrix(shape: Sequence[int]) -> tuple[int, int]:
    """Rows and columns of a tensor: the cut between its axes that is nearest to a square.

    Example:
        >>> from gossip_hvd.buffer.directions import as_matrix
        >>> as_matrix((64, 32, 3, 3)), as_matrix((3, 3, 32, 64)), as_matrix((10,))
        ((64, 288), (288, 64), (1, 10))
    """
    cuts = range(max(1, len(shape)))
    return min(((math.prod(shape[:cut]), math.prod(shape[cut:])) for cut in cuts), key=sum)


class Side:
    """The directions on one side of a matrix.

    Attributes:
        memory: S, shape (k, length).
        basis: U or V, of the same shape; ``orthonormalise`` computes it from the memory.
    """

    def __init__(self, count: int, length: int) -> None:
        self._floor = FLOOR * (seeded_random.words(0, 0, range(count), length) / 2.0**64 - 0.5)
        self.memory = self._floor.copy()
        self.orthonormalise()

    def orthonormalise(self) -> None:
        """Compute the basis by Gram and Schmidt, in Cholesky's form; ``FLOOR`` gives full rank."""
        lower = np.linalg.cholesky(self.memory @ self.memory.T)
        self.basis: Array = (np.linalg.inv(lower) @ self.memory).astype(np.float32)

    def take(self, rounded: Array) -> None:
        """Go on with another memory; rounding may have taken its full rank."""
        np.add(rounded, self._floor, out=self.memory)
        self.orthonormalise()

    def learn(self, seen: Array) -> None:
        """Turn towards A or B of a mean gradient."""
        wide = seen.astype(np.float64)
        x = self.basis.astype(np.float64) @ wide.T @ wide
        if norm := math.sqrt(np.vdot(x, x)):
            x *= 1 / norm
            x += self._floor
            self.memory *= MU
            self.memory += x
            self.orthonormalise()


class Directions:
    """The directions on both sides of a matrix.

    Args:
        rows: of the matrix.
        columns: of the matrix.
        count: k.
    """

    def __init__(self, rows: int, columns: int, count: int) -> None:
        self.left, self.right = Side(count, rows), Side(count, columns)
        self._count, self._rows = count, rows

    def sketch(self, gradient: Array, out: Array) -> None:
        """Write A and B of a gradient, one after the other."""
        a, b = self._both(out)
        np.matmul(self.right.basis, gradient.T, out=a)
        np.matmul(self.left.basis, gradient, out=b)

    def factors(self, sketch: Array) -> Array:
        """L and R side by side, of T = Lᵀ R; shape (2k, rows + columns).

        Rows and columns without a gradient stay zero: Adam would magnify the least value in the
        embedding of a token that has not occurred.
        """
        (a, b), u, v = self._both(sketch), self.left.basis, self.right.basis
        found = np.concatenate((np.concatenate((u, a - a @ u.T @ u)), np.concatenate((b, v))), 1)
        found[:, ~np.concatenate((a.any(axis=0), b.any(axis=0)))] = 0
        return found

    def product(self, factors: Array) -> Array:
        """Lᵀ R."""
        found: Array = factors[:, : self._rows].T @ factors[:, self._rows :]
        return found

    def learn(self, sketch: Array) -> None:
        """Improve the directions with the sketch of a mean gradient."""
        a, b = self._both(sketch)
        self.left.learn(a)
        self.right.learn(b)

    def propose(self, out: Array) -> None:
        """Write the memories of both sides, in the places of A and B."""
        for side, place in zip((self.left, self.right), self._both(out), strict=True):
            place[...] = side.memory

    def agree(self, mean: Array) -> None:
        """Take the mean of what all nodes have proposed."""
        for side, memory in zip((self.left, self.right), self._both(mean), strict=True):
            side.take(memory)

    def _both(self, sketch: Array) -> tuple[Array, Array]:
        cut = self._count * self._rows
        return sketch[:cut].reshape(self._count, -1), sketch[cut:].reshape(self._count, -1)

"""Reduces a sample of the weights to a sketch: a few random projections that preserve distances."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from gossip_hvd.auto.sampling.samples import Floats, Sample

GROUPS, PROJECTIONS = 20, 8
"""Consecutive tensors form at most so many groups, of so many numbers each: 1.7 kB as text."""

ROUNDING = 1e-6
"""The relative difference that unlike processors may cause in a step; it grows as a random walk."""

UNRELATED = 0.7
"""Independent random weights are √2 times their norm apart, and trained replicas far less."""


class Sketch(NamedTuple):
    """Projections of a sample of the weights.

    Attributes:
        names: of the tensors in each group, in words; empty if it is another rank's.
        values: a row for each group.
    """

    names: Sequence[str]
    values: Floats

    @classmethod
    def of(cls, sample: Sample) -> Sketch:
        """Values that are not finite count as zero."""
        values = np.nan_to_num(sample.values, posinf=0.0, neginf=0.0)
        signs = np.random.default_rng(0).choice([-1.0, 1.0], (PROJECTIONS, *values.shape))
        rows = np.einsum("ptv,tv->tp", signs, values)
        groups = np.array_split(np.arange(len(rows)), min(GROUPS, len(rows)))
        ends = [dict.fromkeys(repr(sample.names[i]) for i in group[[0, -1]]) for group in groups]
        return cls([*map(" to ".join, ends)], np.stack([rows[group].sum(0) for group in groups]))

    @classmethod
    def decoded(cls, text: str) -> Sketch:
        """The inverse of ``encoded``, without the names."""
        return cls((), np.frombuffer(base64.b64decode(text), "<f8").reshape(-1, PROJECTIONS))

    def encoded(self) -> str:
        """Its values as text."""
        return base64.b64encode(self.values.astype("<f8").tobytes()).decode()

    def differs_in(self, other: Sketch, tolerance: float = ROUNDING) -> str:
        """The first group whose relative distance is above the tolerance; empty if none is."""
        if self.values.shape != other.values.shape:
            return ""
        found = np.flatnonzero(_distance(self.values, other.values, axis=1) > tolerance)
        return self.names[found[0]] if found.size else ""

    def is_unrelated_to(self, other: Sketch) -> bool:
        """Whether the two models, as wholes, are as far apart as two random ones."""
        alike = self.values.shape == other.values.shape
        return alike and bool(_distance(self.values, other.values, axis=None) > UNRELATED)


def _distance(a: Floats, b: Floats, axis: int | None) -> Floats:
    with np.errstate(all="ignore"):
        norms = np.maximum(np.linalg.norm(a, axis=axis), np.linalg.norm(b, axis=axis))
        found: Floats = np.linalg.norm(a - b, axis=axis) / norms
    return found

"""Defines the samples that a framework reads of weights, gradients and steps.

``buffer/sampling.py`` says where in the tensors they are taken.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.engine.lr_correction.history import Trial
from gossip_hvd.engine.lr_correction.response import StepResponse

Floats = NDArray[np.float64]

RAREST = 128
"""The most reductions between two samples."""

QUICKLY_READ = 1 << 23
"""Bytes of weights whose sum does not show in the time of even the shortest steps."""

TABLE_ROWS = 128
"""A parameter with fewer rows is no embedding table."""

GRADIENT, USED, UPDATE, WEIGHTS, RESOLUTION = range(5)
"""The rows of one parameter's sample of a step."""


class Sample(NamedTuple):
    """Some values of each of a model's tensors.

    Attributes:
        names: of the tensors.
        values: a row for each: ``VALUES`` of its n values, then the sum of all divided by √n. The
            sum shows a change in a few rows of a table.
    """

    names: Sequence[str]
    values: Floats


@dataclass
class Probe:
    """The sampled values of one step on one node; each array has a row for each parameter.

    Attributes:
        names: of the parameters.
        epsilons: the relative resolution of their dtypes.
        gradient: as the reduction has left it, without a loss scale.
        used: the gradient that the optimizer was given.
        before, after: the weights around the local step, without any mixing.
        sizes: the numbers of values of the whole parameters.
        responses: how the optimizer steps each; empty if that is not known.
        trial: steps copies of the sampled values; only for ``lr_correction``, and if possible.
        trial_has_stepped: whether the trial's state is from after the step, not from before it.
    """

    names: Sequence[str]
    epsilons: Sequence[float]
    gradient: Floats | None = None
    used: Floats | None = None
    before: Floats | None = None
    after: Floats | None = None
    sizes: Sequence[int] = ()
    responses: Sequence[StepResponse] = ()
    trial: Trial | None = None
    trial_has_stepped: bool = False

    def rows(self) -> Floats:
        """Return the rows ``GRADIENT`` to ``WEIGHTS``, by row, parameter and value."""
        assert self.gradient is not None
        assert self.before is not None
        assert self.after is not None
        used = self.gradient if self.used is None else self.used
        with np.errstate(all="ignore"):
            return np.array([self.gradient, used, self.after - self.before, self.after])


class JobSample(NamedTuple):
    """The sampled values of one step on all nodes.

    Attributes:
        step: the count of gradient reductions.
        values: by node, parameter, row (``GRADIENT`` to ``RESOLUTION``) and value.
        own: rank 0's latest probe, which describes the parameters.
        may_be_averaged: whether ``method="auto"`` may have all-reduced this step's gradients.
        directions: with ``method="auto"``, more values of each gradient, coarsely and at any
            scale; by node, parameter and value.
    """

    step: int
    values: Floats
    own: Probe
    may_be_averaged: bool = False
    directions: Floats | None = None


class TableGradient(NamedTuple):
    """The gradient of a parameter that may be an embedding table.

    Attributes:
        rows: the indices of its rows that are not zero.
        squares: their squared norms.
        is_sparse: whether it is a sparse tensor.
    """

    name: str
    shape: Sequence[int]
    rows: NDArray[Any]
    squares: NDArray[Any]
    is_sparse: bool


def is_table(shape: Sequence[int]) -> bool:
    """Return whether a parameter of this shape may be an embedding table."""
    return len(shape) == 2 and shape[0] >= TABLE_ROWS


def is_sampled(count: int) -> bool:
    """True for reductions 1, 2, 3, 4, 6, 8, 12, 16, 24, …, and in the end for every ``RAREST``."""
    return count % min(RAREST, 1 << max(0, count.bit_length() - 2)) == 0


def spacing_for(sparse_bytes: int, all_bytes: int) -> int:
    """Return how many times less often all weights are read; a power of two.

    A step touches only a few rows of a table with sparse gradients, but a sample sums all of them.
    With this spacing, such tables cost a step no more than the other weights do.
    """
    tables_by_rest = sparse_bytes // max(all_bytes - sparse_bytes, QUICKLY_READ)
    return 1 << tables_by_rest.bit_length()

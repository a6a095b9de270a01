"""Constraints of variables after mixing: the mean of two rows of length 1 is shorter than 1."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any


def constrain(variables: Iterable[Any]) -> None:
    """Apply the constraints of variables of Keras or TensorFlow again.

    One with a ``rate`` below 1 only moves towards its bounds, and would move twice in a step.
    """
    for variable in variables:
        constraint = getattr(variable, "constraint", None)
        if constraint is not None and getattr(constraint, "rate", 1) == 1:
            variable.assign(constraint(variable))

"""Defines what a framework reads of an optimizer's learning rates and other hyperparameters."""

from __future__ import annotations

import functools
import inspect
import math
import numbers
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

GROUPS = 4
"""The most learning rates that are read in every step."""

STATE_STEPS = "the step count in the optimizer's state"


class Details(NamedTuple):
    """What is read for a full report.

    Attributes:
        values: hyperparameters by their names in a warning; also ``STATE_STEPS``.
        scaled: whether a loss scaler decides which steps are taken.
    """

    values: Mapping[str, float]
    scaled: bool


class Reading(NamedTuple):
    """An optimizer in one step.

    Attributes:
        rates: at most ``GROUPS`` learning rates, by their names in a warning.
        details: reads the rest; it is seldom called.
    """

    rates: dict[str, float]
    details: Callable[[], Details]


def chosen_by_the_user(kind: type, settings: Mapping[str, Any]) -> dict[str, float]:
    """The numbers among an optimizer's settings that are arguments of its class.

    The others are its state, such as Prodigy's estimate of the step size, and may differ.
    """
    found = {}
    for name in _arguments(kind):
        value = settings.get(name)
        several = isinstance(value, list | tuple)
        for i, one in enumerate(value[:3] if several else [value]):  # type: ignore[index]
            if not isinstance(one, bool) and isinstance(one, numbers.Real) and math.isfinite(one):
                found[f"{name}[{i}]" if several else name] = float(one)
    return found


@functools.lru_cache(maxsize=32)
def _arguments(kind: type) -> tuple[str, ...]:
    makers = (vars(base).get("__init__") for base in kind.__mro__)
    signatures = (inspect.signature(one) for one in makers if inspect.isfunction(one))
    return tuple(dict.fromkeys(name for one in signatures for name in one.parameters))

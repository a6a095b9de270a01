"""Finds the non-trainable weights of Keras's layers that are not known to have a mean."""

from __future__ import annotations

import gc
import sys
from collections.abc import Sequence
from typing import Any

from gossip_hvd.adapter.buffers import is_statistic

LISTS = ("_non_trainable_variables", "_non_trainable_weights")
"""Where layers of Keras 3 and 2 keep their own; frozen weights are not among them."""

GENERATORS = ("seed_generator_state", "StateVar")
"""The states of random generators, which belong to their rank."""


def buffers_among(variables: Sequence[Any]) -> dict[int, int]:
    """For the position of each buffer that is no statistic, that of the first in its layer."""
    places = {
        id(v): i
        for i, v in enumerate(variables)
        if not getattr(v, "trainable", True)
        and not is_statistic(v.name)
        and not any(name in v.name for name in GENERATORS)
    }
    found: dict[int, int] = {}
    for layer in _layers() if places else ():
        own = [places[id(v)] for n in LISTS for v in vars(layer).get(n, ()) if id(v) in places]
        if own and not _keeps_statistics(layer):
            found |= dict.fromkeys(own, min(own))
    return found


def _layers() -> list[Any]:
    """All of this process; nothing leads from a variable to its layer."""
    kinds = tuple(sys.modules[m].layers.Layer for m in ("keras", "tf_keras") if m in sys.modules)
    return [one for one in gc.get_objects() if issubclass(type(one), kinds)]


def _keeps_statistics(layer: Any) -> bool:
    return any(kind.__name__ in ("Normalization", "Metric") for kind in type(layer).__mro__)

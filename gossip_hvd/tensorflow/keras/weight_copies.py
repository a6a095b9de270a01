"""Finds an optimizer's own copies of the weights that rounds must mix too.

A schedule-free optimizer steps on a copy, and pulls the weights towards it. Unmixed, the copies of
the nodes drift apart and take the replicas with them. Moving averages and Lookahead's slow weights
follow the mixed weights by themselves.
"""

from __future__ import annotations

import weakref
from typing import Any

from gossip_hvd.errors import ConfigError
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.rehearsal import pulling_copies
from gossip_hvd.tensorflow.keras.versions import is_optimizer, is_stock, version_of

_rehearsed: weakref.WeakKeyDictionary[Any, list[str] | None] = weakref.WeakKeyDictionary()


def copies_of(optimizer: Any) -> list[tuple[Any, Any]]:
    """Pairs of a variable and a copy of it, of a built optimizer and of those inside it."""
    return [
        (variable, copy)
        for one in nested(optimizer)
        for name in lists_of_copies(one)
        for variable, copy in _pairs(one, name)
        if copy is not None
    ]


def lists_of_copies(optimizer: Any) -> list[str]:
    """The attributes in which an optimizer keeps such copies, once it is built.

    Raises:
        ConfigError: if it keeps them in another way.
    """
    if is_optimizer(optimizer, "ScheduleFreeAdamW"):
        return ["_momentums"]
    if not is_stock(optimizer) and optimizer not in _rehearsed and not framework().tracing():
        _rehearsed[optimizer] = pulling_copies(optimizer)
    if (names := _rehearsed.get(optimizer, [])) is None:
        raise _not_found(optimizer)
    return names


def _pairs(optimizer: Any, name: str) -> list[tuple[Any, Any]]:
    variables, copies = version_of(optimizer).trained(optimizer), getattr(optimizer, name, ())
    if not variables or len(copies) != len(variables):
        raise _not_found(optimizer)
    return list(zip(variables, copies, strict=True))


def _not_found(optimizer: Any) -> ConfigError:
    return ConfigError(
        f"the optimizer {type(optimizer).__name__} pulls the weights towards copies of its own, "
        "which must be mixed too, or the nodes would never agree. Let build() keep them in a list "
        "with an entry for each variable, or use method='allreduce'."
    )

"""Optimizers inside optimizers: loss scaling, ``MultiOptimizer``, a user's own Lookahead."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from gossip_hvd.tensorflow.keras.versions import is_optimizer, version_of

CONTAINERS = (list, tuple, dict)


def nested(optimizer: Any) -> list[Any]:
    """The optimizer, followed by all that it holds, at any depth."""
    found = [optimizer]
    for outer in found:  # The list grows meanwhile.
        held = _contents(vars(outer).values())
        for one in (*held, *_contents(one for one in held if isinstance(one, CONTAINERS))):
            if is_optimizer(one) and not any(one is other for other in found):
                found.append(one)
    return found


def _contents(values: Iterable[Any]) -> list[Any]:
    """The values, each container replaced by what it holds."""
    listed = (
        v.values() if isinstance(v, dict) else v if isinstance(v, CONTAINERS) else [v]
        for v in values
    )
    return [one for several in listed for one in several]


def rate_of(optimizer: Any) -> Any:
    """Its learning rate, or that of the one optimizer that it wraps; None if there is not one."""
    if (rate := version_of(optimizer).rate(optimizer)) is not None:
        return rate
    rates = [r for one in nested(optimizer) if (r := version_of(one).rate(one)) is not None]
    return rates[0] if len(rates) == 1 else None


def variables_of(optimizer: Any, *, as_listed: bool = False) -> list[Any]:
    """An optimizer's variables, followed by those of inner ones that it does not list itself.

    Args:
        optimizer: of any Keras.
        as_listed: in the optimizer's own order, as checkpoints have it; else in one that is equal
            on all ranks, also if only some have loaded a file.
    """
    trained = [] if as_listed else version_of(optimizer).trained(optimizer)
    every = (v for one in nested(optimizer) for v in version_of(one).matched_state(one, trained))
    return list({id(v): v for v in every}.values())


def unnamed_state(optimizer: Any) -> list[Any]:
    """The optimizer's variables if their names cannot be compared between ranks; else nothing.

    In Keras 2 these names depend on whether the model was loaded from a file.
    """
    return [] if version_of(optimizer).stable_state_names else variables_of(optimizer)

"""Optimizers inside optimizers: loss scaling, ``MultiOptimizer``, a user's own Lookahead."""

from __future__ import annotations

from typing import Any

from gossip_hvd.tensorflow.keras.versions import is_optimizer, version_of


def nested(optimizer: Any) -> list[Any]:
    """The optimizer, followed by all that it holds, at any depth."""
    found = [optimizer]
    for outer in found:  # The list grows meanwhile.
        for value in vars(outer).values():
            several = value if isinstance(value, list | tuple) else [value]
            for one in value.values() if isinstance(value, dict) else several:
                if is_optimizer(one) and one not in found:
                    found.append(one)
    return found


def variables_of(optimizer: Any) -> list[Any]:
    """An optimizer's variables, followed by those of inner ones that it does not list itself."""
    every = (v for one in nested(optimizer) for v in version_of(one).state(one))
    return list({id(v): v for v in every}.values())


def unnamed_state(optimizer: Any) -> list[Any]:
    """The optimizer's variables if their names cannot be compared between ranks; else nothing.

    In Keras 2 these names depend on whether the model was loaded from a file.
    """
    return [] if version_of(optimizer).stable_state_names else variables_of(optimizer)

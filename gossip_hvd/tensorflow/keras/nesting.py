"""Optimizers inside optimizers: loss scaling, ``MultiOptimizer``, a user's own Lookahead."""

from __future__ import annotations

from typing import Any

import keras


def nested(optimizer: Any) -> list[Any]:
    """The optimizer, followed by all that it holds, at any depth."""
    found = [optimizer]
    for outer in found:  # The list grows meanwhile.
        for value in vars(outer).values():
            several = value if isinstance(value, list | tuple) else [value]
            for one in value.values() if isinstance(value, dict) else several:
                if isinstance(one, keras.optimizers.Optimizer) and one not in found:
                    found.append(one)
    return found


def variables_of(optimizer: Any) -> list[Any]:
    """An optimizer's variables, followed by those of inner ones that it does not list itself."""
    return list({id(v): v for one in nested(optimizer) for v in one.variables}.values())

"""Finds out what an optimizer does with a weight that a round has moved.

A twin with the same settings trains two equal weights, of which one is moved after the first step.
The user's class need not have a config, nor work on such weights: then nothing is found.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np

from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.versions import ops, version_of

KEPT = 0.01
"""A step that keeps a smaller part of the move overwrites the weight."""

STEPS, FADED = 12, 0.9
"""If a smaller part of the move is left after so many steps, something pulls the weight back."""

NEAR = 0.1
"""A copy differs from its weight by less than this part of the move."""


def overwrites(optimizer: Any, dtype: str) -> bool:
    """Whether one step undoes the move."""
    with suppress(Exception):
        twin, pair = _after_a_move(optimizer, dtype)
        move = _distance(*pair)
        _step(twin, pair, 1e-4)
        return _distance(*pair) < KEPT * move
    return False


def pulling_copies(optimizer: Any) -> list[str] | None:
    """The lists of copies that take steps, ignore the move and undo it; None if not in lists."""
    with suppress(Exception):
        twin, pair = _after_a_move(optimizer, "float32")
        move = _distance(*pair)
        inner = {id(v) for one in nested(twin)[1:] for v in version_of(one).state(one)}
        copies = [
            (v, v + 0)
            for v in version_of(twin).state(twin)
            if id(v) not in inner and v.shape == (2, 2) and _distance(v, pair[0]) < NEAR * move
        ]
        for step in range(STEPS):
            _step(twin, pair, 0.1 if step % 2 else -0.12)
        stayed = {id(v) for v, before in copies if 0 < _distance(v, before) < NEAR * move}
        if _distance(*pair) < FADED * move and 2 * len(stayed) > len(copies):
            lists = {n: v for n, v in vars(twin).items() if isinstance(v, list) and len(v) == 2}
            return [name for name, two in lists.items() if {*map(id, two)} <= stayed] or None
    return []


def _after_a_move(optimizer: Any, dtype: str) -> tuple[Any, list[Any]]:
    kind: Any = getattr(optimizer, "_original_class", type(optimizer))
    twin = kind.from_config(optimizer.get_config())
    if any(one in nested(optimizer) for one in nested(twin)):
        raise ValueError("the twin would change the optimizer itself")
    twin.gradient_accumulation_steps, twin.use_ema = None, False
    pair = [version_of(twin).variable(10 * np.eye(2), dtype, name) for name in "ab"]
    version_of(twin).build(twin, pair)
    _step(twin, pair, 0.1)
    pair[1].assign(-pair[0])
    return twin, pair


def _step(twin: Any, pair: list[Any], gradient: float) -> None:
    full = ops.cast(np.full((2, 2), gradient, np.float32), pair[0].dtype)
    version_of(twin).apply(twin, [full] * 2, pair)


def _distance(one: Any, other: Any) -> float:
    return float(np.abs(ops.convert_to_numpy(one - other).astype(np.float32)).max())

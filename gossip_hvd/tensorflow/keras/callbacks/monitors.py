"""What callbacks that watch a metric have seen so far, saved with a checkpoint and restored.

``ModelCheckpoint``, ``EarlyStopping`` and ``ReduceLROnPlateau`` keep their best value and their
patience in memory only.
"""

from __future__ import annotations

import glob
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from gossip_hvd.tensorflow.keras.saved import NAMES
from gossip_hvd.tensorflow.keras.versions import in_use

KINDS = ("ModelCheckpoint", "EarlyStopping", "ReduceLROnPlateau")

NUMBERS = {"best": float, "best_epoch": int, "wait": int, "cooldown_counter": int}
"""The attributes that are saved, beside the best weights of ``EarlyStopping``."""


def state_of_monitors(callbacks: Sequence[Any]) -> dict[str, dict[str, Any]]:
    """The state of each of these callbacks, by its class and metric."""
    states = {}
    for name, one in _monitors(callbacks):
        state = {
            attribute: kind(value)
            for attribute, kind in NUMBERS.items()
            if (value := getattr(one, attribute, None)) is not None and np.ndim(value) == 0
        }
        if weights := getattr(one, "best_weights", None):
            # None stands for a vocabulary, which Keras 2 counts among the weights.
            arrays = map(np.asarray, weights)
            state["best_weights"] = [w if w.dtype.name in NAMES else None for w in arrays]
        states[name] = state
    return states


def restore_monitors(callbacks: Sequence[Any], states: Mapping[str, Mapping[str, Any]]) -> None:
    """Let the callbacks go on from saved states; their ``on_train_begin`` must have run."""
    for name, one in _monitors(callbacks):
        state = dict(states.get(name, {}))
        lacks_weights = getattr(one, "restore_best_weights", False) and "best_weights" not in state
        if not state or lacks_weights or _lacks_its_file(one):
            continue
        choose_direction(one)
        if "best_weights" in state:
            pairs = zip(state["best_weights"], one.model.get_weights(), strict=True)
            state["best_weights"] = [now if w is None else np.array(w) for w, now in pairs]
        vars(one).update(state)


def choose_direction(callback: Any) -> None:
    """Have Keras 3 decide now whether lower is better; doing so later may reset the best value."""
    if callback.monitor_op is None:
        callback._set_monitor_op()


def _monitors(callbacks: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Those that watch a metric, with names that do not depend on the other callbacks."""
    kinds = tuple(getattr(version.keras.callbacks, kind) for version in in_use() for kind in KINDS)
    seen: Counter[str] = Counter()
    for one in callbacks:
        if isinstance(one, kinds) and getattr(one, "save_best_only", True):
            seen[name := f"{type(one).__name__} of {one.monitor}"] += 1
            yield f"{name} ({seen[name]})", one


def _lacks_its_file(callback: Any) -> bool:
    """Whether the best model is gone; with the old best value, none might be saved again."""
    path = str(getattr(callback, "filepath", ""))
    fixed_and_local = bool(path) and "{" not in path and "://" not in path
    return fixed_and_local and not glob.glob(f"{glob.escape(path)}*")

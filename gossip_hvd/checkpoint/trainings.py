"""Tells the trainings apart that save into one directory, so that each prunes only its own.

A training begins when a model that has not restored from the directory first saves there. It is
known by ``Manifest.run``, the number of its first checkpoint.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from weakref import WeakKeyDictionary

_runs: WeakKeyDictionary[object, dict[Path, int]] = WeakKeyDictionary()


def run_of(models: Sequence[object], directory: Path) -> int | None:
    """Return the training to which all these models belong; None if one of them is new."""
    path = directory.resolve()
    found = {_runs.get(model, {}).get(path) for model in models}
    return found.pop() if len(found) == 1 else None


def assign(models: Sequence[object], directory: Path, run: int) -> None:
    """Note that these models have saved a checkpoint of this training, or restored one."""
    path = directory.resolve()
    for model in models:
        _runs.setdefault(model, {})[path] = run

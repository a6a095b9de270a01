"""Tells the trainings apart that save into one directory, so that each prunes only its own.

A training begins when a model that has not restored from the directory first saves there.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakKeyDictionary


@dataclass
class Training:
    """One training in one directory.

    Attributes:
        run: its ``Manifest.run``.
        whole: the checkpoints that this rank has written or verified since the last restore.
    """

    run: int
    whole: set[int] = field(default_factory=set)


_trainings: WeakKeyDictionary[object, dict[Path, Training]] = WeakKeyDictionary()


def training_of(models: Sequence[object], directory: Path) -> Training | None:
    """Return the training to which all these models belong; None if one of them is new."""
    path = directory.resolve()
    found = [_trainings.get(model, {}).get(path) for model in models]
    return found[0] if len({one and one.run for one in found}) == 1 else None


def assign(models: Sequence[object], directory: Path, training: Training) -> None:
    """Note that these models have saved a checkpoint of this training, or restored one."""
    path = directory.resolve()
    for model in models:
        _trainings.setdefault(model, {})[path] = training

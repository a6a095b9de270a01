"""Reaches into a trainer where Lightning has no hook, for the length of one call of ``fit``."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from typing import Any

LIBRARIES = "lightning.", "pytorch_lightning.", "gossip_hvd."
"""The modules whose classes are not the program's own begin like this."""


class Patches(ExitStack):
    """Replaces attributes of single objects until it is closed; no class or module is changed."""

    def set(self, owner: object, name: str, value: object) -> None:
        """Give an object another attribute."""
        attributes = vars(owner)
        if name in attributes:
            self.callback(attributes.__setitem__, name, attributes[name])
        else:
            self.callback(attributes.pop, name, None)
        attributes[name] = value

    def wrap(self, owner: object, name: str, wrapper: Callable[..., Any]) -> None:
        """Replace a method by a function that gets the method as its first argument."""
        self.set(owner, name, partial(wrapper, getattr(owner, name)))


def module_of(trainer: Any, name: str) -> Any:
    """Return a module of the trainer's package: ``lightning.pytorch`` or ``pytorch_lightning``."""
    package = type(trainer.fit_loop).__module__.partition(".loops")[0]
    return import_module(f"{package}.{name}")


def callbacks_of(trainer: Any, kind: str) -> list[Any]:
    """Return the trainer's callbacks of one of Lightning's classes, such as ``"EarlyStopping"``."""
    wanted = getattr(module_of(trainer, "callbacks"), kind)
    return [one for one in trainer.callbacks if isinstance(one, wanted)]


def class_names(value: object) -> set[str]:
    """Return the names of an object's class and of its base classes."""
    return {kind.__name__ for kind in type(value).__mro__}

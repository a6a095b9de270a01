"""Hooks that do not keep their object alive."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")


def weakly(method: Callable[..., T]) -> Callable[..., T | None]:
    """A hook that does not keep its object alive.

    PyTorch keeps hooks of a parameter where Python's collector cannot see them, so one that held
    its object, which holds the parameter, would keep both for ever.
    """
    weak, function = weakref.ref(method.__self__), method.__func__  # type: ignore[attr-defined]

    def hook(*args: Any) -> T | None:
        return None if (alive := weak()) is None else function(alive, *args)

    return hook

"""Saves functions, classes and objects with code of their own, if the program vouches for them.

A file that could name any function could make an optimizer call it. So a name is looked up only
among what ``torch.load(weights_only=True)`` would accept too, and among the functions and classes
that are options of the program's own optimizers.
"""

from __future__ import annotations

import copy
import copyreg
from collections.abc import Iterable
from types import BuiltinFunctionType, FunctionType
from typing import Any

import torch

from gossip_hvd.checkpoint.value_types import Kind, Kinds
from gossip_hvd.errors import CheckpointError

NAMED = (type, FunctionType, BuiltinFunctionType)
"""The types of values that are saved by their names."""

REMEDY = "pass it to torch.serialization.add_safe_globals"

_options: dict[str, Any] = {}


def trust_options(optimizers: Iterable[torch.optim.Optimizer]) -> None:
    """Accept the functions and classes in the parameter groups of these optimizers from now on."""
    groups = (group for one in optimizers for group in getattr(one, "param_groups", ()))
    options = (value for group in groups for value in group.values())
    _options.update({_name_of(value): value for value in options if isinstance(value, NAMED)})


def _safe_globals() -> list[Any]:
    """Return what the program has allowed ``torch.load``; PyTorch before 2.4 has no such list."""
    listed: list[Any] = getattr(torch.serialization, "get_safe_globals", list)()
    return [one[0] if isinstance(one, tuple) else one for one in listed]


def _trusted() -> dict[str, Any]:
    return _options | {_name_of(one): one for one in _safe_globals() if isinstance(one, NAMED)}


def _name_of(value: Any) -> str:
    return f"{value.__module__}.{value.__qualname__}"


def _encode_name(value: Any) -> str:
    if "<" in (name := _name_of(value)):
        raise ValueError("which has no name of its own: define it at the top of a module")
    if _trusted().get(name) is not value:
        raise ValueError(f"which a file may name only if you allow it: {REMEDY}")
    return name


def _find(name: str) -> Any:
    if (found := _trusted().get(name)) is None:
        raise CheckpointError(f"the saved state names {name:.200}. If you trust it, {REMEDY}.")
    return found


def _encode_object(value: Any) -> list[Any]:
    """Return what pickle would store: how to make the object, its state, and its items."""
    try:
        make, arguments, state, items, pairs = (*value.__reduce_ex__(2), None, None, None)[:5]
    except TypeError as error:
        raise ValueError(f"which torch.save cannot store either: {error}") from None
    is_new = make is copyreg.__newobj__  # type: ignore[attr-defined]
    return [None if is_new else make, arguments, state, [*(items or ())], [*(pairs or ())]]


def _object(saved: list[Any]) -> Any:
    make, arguments, state, items, pairs = saved
    maker = arguments[0] if make is None else make
    if not any(maker is one for one in _safe_globals()):
        raise ValueError("it is made by no class or function that you have allowed")
    make = make or copyreg.__newobj__  # type: ignore[attr-defined]
    return copy._reconstruct(None, None, make, arguments, state, items, pairs)  # type: ignore[attr-defined]


TRUSTED: Kinds = (
    Kind("name", lambda kind: issubclass(kind, NAMED), _encode_name, _find),
    Kind("safe object", lambda kind: kind in _safe_globals(), _encode_object, _object),
)
"""Functions and classes by name, and objects of the classes that the program has allowed."""

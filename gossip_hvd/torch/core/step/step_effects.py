"""Finds out from an optimizer's code whether its step may have effects outside its tensors.

A prediction runs the step again, on a stand-in that has only copies (see ``predicted_tensors``).
So the step can reach the rest of the program only by name: through globals, closures, default
arguments, imports and attributes of classes. It may be repeated if all that it reaches in this way
is a constant, a part of a library that only computes, or Python code of which the same holds.

Reading the code also finds a collective that runs in few steps, before a copy has called it.
"""

from __future__ import annotations

import dis
import enum
import inspect
import numbers
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from types import CodeType, FunctionType, ModuleType

import torch

CONSTANTS = (
    *(numbers.Number, str, bytes, enum.Enum, type(None)),
    *(torch.dtype, torch.device, torch.layout, torch.memory_format, torch.finfo),
)

COMPUTING = (
    *("torch", "numpy", "math", "operator", "_operator", "builtins", "itertools", "functools"),
    *("collections", "contextlib", "copy", "enum", "typing", "warnings"),
)
"""Libraries whose functions change nothing but their arguments, apart from ``ACTING``."""

ACTING = "torch.distributed", "torch.serialization", "torch.utils.tensorboard"

OUTPUT = {"print", "open"}

Named = tuple[str, object]


def outside_name(kind: type[torch.optim.Optimizer]) -> str:
    """Return a name through which this optimizer's step may have other effects; empty if none."""
    functions = [("", inspect.unwrap(kind.step))]  # each with the name by which the step reaches it
    for origin, function in functions:  # The list grows.
        if not isinstance(function, FunctionType):
            return "step"
        if _only_computes(function):
            continue
        instructions = [*_instructions(function.__code__)]
        names = {one.argval for one in instructions if one.opcode in dis.hasname}
        if changed := _changed_names(function, instructions):
            return origin or changed[0]
        reached = [*_members(kind, names), *_variables(function, instructions)]
        for name, value in _with_parts(reached, names):
            if _is_outside(value):
                return origin or name
            if isinstance(value, FunctionType) and all(value is not one for _, one in functions):
                is_method = hasattr(kind, name)
                functions.append((origin or ("" if is_method else name), value))
    return ""


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Those of a function, and of the functions and comprehensions inside it."""
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)


def _changed_names(function: FunctionType, instructions: list[dis.Instruction]) -> list[str]:
    """The outer variables that a function assigns to, and the built-in functions that write."""
    return [
        one.argval
        for one in instructions
        if one.opname == "STORE_GLOBAL"
        or (one.opname == "STORE_DEREF" and one.argval in function.__code__.co_freevars)
        or (one.opname == "LOAD_GLOBAL" and one.argval in OUTPUT)
    ]


def _variables(function: FunctionType, instructions: list[dis.Instruction]) -> Iterator[Named]:
    """The globals, imports, variables of a closure and default arguments that a function reads."""
    for one in instructions:
        if one.opname == "LOAD_GLOBAL" and one.argval in function.__globals__:
            yield one.argval, function.__globals__[one.argval]
        elif one.opname == "IMPORT_NAME":  # What is not imported yet is unknown.
            yield one.argval, sys.modules.get(one.argval, object())
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The cell is empty.
            yield name, cell.cell_contents
    for name, parameter in inspect.signature(function, follow_wrapped=False).parameters.items():
        if parameter.default is not parameter.empty:
            yield name, parameter.default


def _members(holder: type | ModuleType, names: set[str]) -> Iterator[Named]:
    """The attributes of a module or class that have one of these names."""
    for owner in holder.__mro__ if isinstance(holder, type) else [holder]:
        if isinstance(owner, ModuleType) or not _only_computes(owner):
            found = vars(owner)
            yield from ((name, found[name]) for name in sorted(names & found.keys()))


def _with_parts(reached: list[Named], names: set[str]) -> Iterator[Named]:
    """These values and what they hold, for a function that uses these attribute names."""
    seen: dict[int, object] = {}
    for name, value in reached:  # The list grows.
        if id(value) in seen:
            continue
        seen[id(value)] = value
        if isinstance(value, tuple | frozenset):
            reached += [(name, part) for part in value]
        elif isinstance(value, partial):
            reached.append((name, (value.func, *value.args, *value.keywords.values())))
        elif isinstance(value, property):
            reached.append((name, value.fget))
        elif isinstance(value, staticmethod | classmethod):
            reached.append((name, value.__func__))
        else:
            yield name, value
            if isinstance(value, type | ModuleType):
                used = names | {"__init__", "__call__"} if isinstance(value, type) else names
                reached += [(f"{name}.{key}", part) for key, part in _members(value, used)]
            elif callable(value) and hasattr(value, "__wrapped__"):
                reached.append((name, value.__wrapped__))


def _is_outside(value: object) -> bool:
    """Whether it is mutable, communicates, writes, or is code that cannot be read."""
    if isinstance(value, CONSTANTS):
        return False
    if _is_in(value, (*ACTING, "horovod", "mpi4py", "gossip_hvd")):
        return not _only_computes(value)
    if isinstance(value, type | ModuleType | FunctionType):
        return False  # Its parts decide.
    is_function = callable(value) and not isinstance(value, torch.nn.Module)
    return not (is_function and _only_computes(value))


def _only_computes(value: object) -> bool:
    return _is_in(value, (*COMPUTING, "gossip_hvd.torch.large_batch")) and not _is_in(value, ACTING)


def _is_in(value: object, packages: tuple[str, ...]) -> bool:
    """Whether it is defined in one of these packages."""
    if isinstance(value, ModuleType):
        module = value.__name__
    elif isinstance(value, FunctionType):  # A decorator copies ``__module__``.
        module = value.__globals__.get("__name__", "")
    elif inspect.isbuiltin(value) or isinstance(value, type):
        module = value.__module__ or ""
    else:
        module = type(value).__module__
    return any(f"{module}.".startswith(f"{package}.") for package in packages)

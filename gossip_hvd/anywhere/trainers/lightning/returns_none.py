"""Tells from its source whether a module's ``training_step`` may skip a batch by returning None.

Machines that are to skip together wait for each other in every pass, which other programs should
not pay for. A wrong "yes" costs only that wait, and a wrong "no" gets a warning at the first None.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Sequence

from gossip_hvd.anywhere.trainers.lightning.patches import LIBRARIES

DEPTH = 4
"""A result is followed through so many variables and methods of the module."""


def may_return_none(kind: type, method: str, depth: int = DEPTH) -> bool:
    """Return whether a method of the program's class, or one that it overrides, may do so."""
    for base in kind.__mro__:
        if method not in vars(base) or base.__module__.startswith(LIBRARIES):
            continue
        try:
            function = ast.parse(textwrap.dedent(inspect.getsource(vars(base)[method]))).body[0]
        except (OSError, TypeError, SyntaxError):
            continue
        if not isinstance(function, ast.FunctionDef):
            continue
        results = [node.value for node in ast.walk(function) if isinstance(node, ast.Return)]
        if not _always_leaves(function.body):
            return True
        if any(_may_be_none(result, function, kind, depth) for result in results):
            return True
    return False


def _always_leaves(body: Sequence[ast.stmt]) -> bool:
    """Return whether these statements end by ``return`` or ``raise`` on every path."""
    last = body[-1] if body else None
    if isinstance(last, ast.If):
        return _always_leaves(last.body) and _always_leaves(last.orelse)
    if isinstance(last, ast.With):
        return _always_leaves(last.body)
    if isinstance(last, ast.Try):
        paths = [last.orelse or last.body, *(handler.body for handler in last.handlers)]
        return all(map(_always_leaves, paths))
    return isinstance(last, ast.Return | ast.Raise)


def _may_be_none(value: ast.expr | None, function: ast.FunctionDef, kind: type, depth: int) -> bool:
    match value:
        case None | ast.Constant(value=None):
            return True
        case ast.IfExp(body=body, orelse=orelse):
            return any(_may_be_none(one, function, kind, depth) for one in (body, orelse))
        case ast.Name(id=name) if depth:
            assigned = (
                node.value
                for node in ast.walk(function)
                if isinstance(node, ast.Assign) and name in map(ast.unparse, node.targets)
            )
            return any(_may_be_none(one, function, kind, depth - 1) for one in assigned)
        case ast.Call(func=ast.Attribute(value=ast.Name(id="self"), attr=method)) if depth:
            return may_return_none(kind, method, depth - 1)
    return False

"""Refuses variables that differ between ranks, since ranks match them by their order."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from gossip_hvd.adapter.framework import Framework
from gossip_hvd.adapter.names import alike, comparable
from gossip_hvd.buffer.blocks import with_copies
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import gather_if_different, require_agreement
from gossip_hvd.transport.world import World

ORDER = (
    "Give every rank the same variables with the same names in the same order: a model that is "
    "built from a set, or from a dict that was filled in another order, must be built from a "
    "sorted list."
)
"""What to do if ranks differ in their variables."""


def require_same_variables(
    world: World,
    what: str,
    names: Sequence[str],
    kinds: Sequence[tuple[tuple[int, ...], str]],
    **facts: object,
) -> None:
    """Raise the same error on every rank if their variables or the order of these differ.

    Args:
        world: all ranks; every one of them must call.
        what: the user's call, for errors.
        names: the variables' names.
        kinds: the variables' shapes and dtypes.
        facts: what else must be equal, by name.

    Raises:
        ConfigError: names the first variable that differs, and what to do.
    """
    shapes = {f"variable {i}": f"{shape} {dtype}" for i, (shape, dtype) in enumerate(kinds)}
    require_agreement(
        world, what, {**facts, "the number of variables": len(names), **shapes}, ORDER
    )
    every = gather_if_different(world, comparable(names), f"names: {what}")
    for rank, theirs in enumerate(every):
        for i, (here, there) in enumerate(zip(every[0], theirs, strict=True)):
            if not alike(here, there):
                raise ConfigError(
                    f"{what}: rank {rank} and rank 0 differ in variable {i}: rank {rank} has "
                    f"{there!r}, rank 0 has {here!r}. {ORDER}"
                )


def unique_names(names: Sequence[str]) -> list[str]:
    """The names, with numbers added to equal ones."""
    seen: dict[str, int] = {}
    unique = []
    for name in names:
        seen[name] = seen.get(name, 0) + 1
        unique.append(name if seen[name] == 1 else f"{name}#{seen[name]}")
    return unique


def agreed_layout(
    world: World,
    what: str,
    framework: Framework,
    named: Sequence[tuple[str, Any]],
    copies: Sequence[tuple[Any, Any]],
    cut: Callable[[list[Field]], Layout],
) -> tuple[Layout, dict[str, Any]]:
    """The layout of variables and their copies, and each by its field's name; all ranks call."""
    names = [name for name, _ in named]
    by_name = dict(zip(unique_names(names), (v for _, v in named), strict=True))
    fields = [framework.field(name, v) for name, v in by_name.items()]
    kinds = [(tuple(by_name[f.name].shape), f.dtype) for f in fields]
    name_of, more = {framework.key(v): name for name, v in by_name.items()}, {}
    for number, (variable, copy) in enumerate(copies):
        original = name_of[framework.key(variable)]
        field = framework.field(f"{original}[copy {number}]", copy)
        by_name[field.name], more[field] = copy, original
    layout = with_copies(cut(fields), more)
    segments = [(span.start, span.stop) for span in layout.segments]
    require_same_variables(world, what, names, kinds, segments=segments)
    return layout, by_name

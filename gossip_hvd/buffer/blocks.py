"""Finds a model's blocks (stem, blocks, head) from the names of its parameters."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import takewhile

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.errors import ConfigError

BlockRule = Callable[[str], str]
"""Returns the name of the block to which a parameter's name belongs."""

BlockFinder = Callable[[Sequence[str]], Mapping[str, str]]
"""Returns the block of each parameter, by the parameter's name."""

Segments = str | int | BlockRule | Mapping[str, Sequence[str]]
"""What users pass as ``segments``."""


class DefaultSegments(str):
    """The class of ``BLOCKS``, which tells it from a ``"blocks"`` that the program has given."""

    __slots__ = ()


BLOCKS = DefaultSegments("blocks")
"""The default of ``segments``; ``recipe="auto"`` may change only this one."""

UNNAMED_SEGMENTS = 16
"""Number of segments of a model whose parameters' names show no blocks."""


def with_copies(layout: Layout, copies: Mapping[Field, str]) -> Layout:
    """A layout of as many segments; if they are blocks, a copy meets the peer of its parameter.

    Args:
        layout: of the parameters.
        copies: those that an optimizer keeps, each with the name of its parameter.
    """
    if not copies:
        return layout
    blocks = {field.name: field.block for field in layout.fields}
    more = [replace(copy, block=blocks[name]) for copy, name in copies.items()]
    if any(blocks.values()):
        return Layout.blocks([*layout.fields, *more])
    return Layout.equal([*layout.fields, *more], len(layout.segments))


def layout_of(fields: Sequence[Field], segments: Segments, finder: BlockFinder | None) -> Layout:
    """Lay out a model's parameters and cut them into the segments that the user wants.

    Args:
        fields: the parameters, in the model's order; their blocks are filled in here.
        segments: ``"blocks"``, ``"one"``, a number of equally large ones, a function from a
            parameter's name to its segment's, or lists of names by segment.
        finder: finds the model's own blocks; None if its names show none.

    Raises:
        ConfigError: for other values, and for lists that do not fit the names.
    """
    names = [field.name for field in fields]
    if segments == "one":
        segments = 1
    elif segments == "blocks" and finder is None:
        segments = UNNAMED_SEGMENTS
    if isinstance(segments, int):
        return Layout.equal(fields, segments)
    if not isinstance(segments, str):
        blocks: Mapping[str, str] = blocks_by(segments, names)
    elif segments == "blocks" and finder is not None:
        blocks = finder(names)
    else:
        raise ConfigError(
            f"segments={segments!r}: expected 'blocks', 'one', a number, a function from a "
            "parameter's name to its segment's, or lists of names by segment."
        )
    return Layout.blocks([replace(field, block=blocks[field.name]) for field in fields])


def blocks_of(names: Sequence[str]) -> dict[str, str]:
    """The block of every parameter, found from the indices in the names.

    The block of a name is its part up to the first index: ``layer1.0`` for
    ``layer1.0.conv1.weight``, ``encoder.layers.3`` for ``encoder.layers.3.norm.bias``. Parameters
    before the first such block are the ``stem``, those after the last are the ``head``. In a model
    without indices each direct child is a block. Modules that hold all parameters do not count, so
    ``torch.compile``, ``DataParallel`` and ``self.net`` change no segment.
    """
    holders = takewhile(_all_equal, zip(*(name.split(".")[:-1] for name in names), strict=False))
    prefix = "".join(f"{parts[0]}." for parts in holders)
    inner = blocks_of_whole_names([name.removeprefix(prefix) for name in names])
    return {
        prefix + name: block if block in ("stem", "head") else prefix + block
        for name, block in inner.items()
    }


def blocks_of_whole_names(names: Sequence[str]) -> dict[str, str]:
    """As ``blocks_of``, but a common prefix counts; older saved states have these segments."""
    found = {name: _indexed(name) for name in names}
    indexed = [i for i, name in enumerate(names) if found[name]]
    blocks = {}
    for i, name in enumerate(names):
        if found[name]:
            blocks[name] = found[name]
        elif not indexed:
            blocks[name] = name.split(".")[0]
        elif i < indexed[0]:
            blocks[name] = "stem"
        elif i > indexed[-1]:
            blocks[name] = "head"
        else:
            blocks[name] = name.split(".")[0]
    return blocks


def blocks_by(
    rule: BlockRule | Mapping[str, Sequence[str]], names: Sequence[str]
) -> dict[str, str]:
    """The user's own blocks: a function of the name, or lists of names by block.

    Raises:
        ConfigError: for a name that is in no list, in two, or not a parameter's.
    """
    if callable(rule):
        return {name: str(rule(name)) for name in names}
    known = set(names)
    blocks: dict[str, str] = {}
    for block, members in rule.items():
        for name in members:
            if name in blocks or name not in known:
                why = "is in two segments" if name in blocks else "is no parameter of this model"
                raise ConfigError(f"segments: {name!r} {why}; name every parameter once.")
            blocks[name] = block
    missing = [name for name in names if name not in blocks]
    if missing:
        raise ConfigError(f"segments: {missing[0]!r} is in no segment; name every parameter once.")
    return blocks


def _all_equal(parts: Sequence[str]) -> bool:
    return len(set(parts)) == 1


def _indexed(name: str) -> str:
    """The name up to its first index and any indices directly after it; empty if it has none."""
    parts = name.split(".")[:-1]
    for i, part in enumerate(parts):
        if part.isdigit():
            while i + 1 < len(parts) and parts[i + 1].isdigit():
                i += 1
            return ".".join(parts[: i + 1])
    return ""

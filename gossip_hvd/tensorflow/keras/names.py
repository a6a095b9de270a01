"""The names of Keras variables, and the blocks of a model that follow from them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import takewhile
from typing import Any

NUMBERED_BLOCK = re.compile(r"(?:.*?_)?(?:block|blocks|layer|layers|stage|cell)_?\d+[a-z]?(?=_|$)")
"""The names of repeated blocks, such as ``conv2_block1``, ``block2a``, ``encoder_layer_3``."""


def name_of(variable: Any) -> str:
    """A variable's path, or TensorFlow's own name for it."""
    return str(getattr(variable, "path", None) or variable.name)


def blocks_of(names: Sequence[str], levels_left_out: int | None = None) -> dict[str, str]:
    """Find the block of every variable: the part of its path that names a block or a layer.

    | path of a variable | block |
    | --- | --- |
    | ``resnet50/conv2_block1_1_conv/kernel`` | ``conv2_block1`` |
    | ``bert/encoder/layer_3/attention/query/kernel`` | ``encoder/layer_3`` |
    | ``sequential/dense_2/kernel`` | ``dense_2`` |
    """
    paths = {name: name.split("/")[:-1] for name in names}
    # The model's own name, and those of wrappers around it, begin every path and say nothing.
    levels = zip(*paths.values(), strict=False)
    common = len(list(takewhile(lambda level: len(set(level)) == 1, levels))[:levels_left_out])
    strip = min(common, max(map(len, paths.values()), default=1) - 1)
    return {name: _block(path[strip:] or path) or name for name, path in paths.items()}


def earlier_blocks_of(names: Sequence[str]) -> dict[str, str]:
    """The blocks of older saved states, for which only the model's own name did not count."""
    return blocks_of(names, levels_left_out=1)


def _block(path: Sequence[str]) -> str:
    for depth, part in enumerate(path):
        found = NUMBERED_BLOCK.match(part)
        if found:
            return "/".join([*path[:depth], found.group()])
    return path[0] if path else ""

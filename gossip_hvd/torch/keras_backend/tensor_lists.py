"""Copies and compares many tensors by few operations, when PyTorch is the backend of Keras.

A model has hundreds of tensors, and a few buckets. Each operation is a launch on a GPU, and each
``torch.equal`` waits until the GPU has caught up with the host, which leaves the GPU idle.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

import torch

from gossip_hvd.torch.core.device.tensor_memory import flat
from gossip_hvd.torch.core.operations import compat

Pair = tuple[torch.Tensor, torch.Tensor]


def copies_of(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Return a copy of each dense tensor, outside of autograd."""
    with torch.no_grad():
        copies = [*map(torch.empty_like, tensors)]
        compat.copy_all(copies, tensors)
    return copies


def are_equal(
    buckets: Iterable[Sequence[Pair]], read: Callable[[torch.Tensor], bool] = bool
) -> bool:
    """Return whether the dense tensors of each pair have equal values; a NaN equals a NaN.

    On a GPU it waits once, in ``read``, and needs memory for a copy of one bucket's pairs.
    """
    differences: list[torch.Tensor] = []
    for bucket in buckets:
        kinds: defaultdict[object, list[Pair]] = defaultdict(list)
        for one, other in bucket:
            if (one.shape, one.dtype, one.device) != (other.shape, other.dtype, other.device):
                return False
            if one.device.type != "cpu":
                kinds[one.dtype, one.device].append((one, other))
            elif not (torch.equal(one, other) or torch.allclose(one, other, 0, 0, equal_nan=True)):
                return False
        differences += map(_differs, kinds.values())
    flags = [one.to(differences[0].device) for one in differences]
    return not (flags and read(torch.stack(flags).any()))


def _differs(pairs: Sequence[Pair]) -> torch.Tensor:
    """Return whether any pair differs, as a tensor; here a NaN counts as an infinity."""
    both = flat(torch.cat([pair[side].reshape(-1) for side in (0, 1) for pair in pairs]))
    firsts, seconds = both.nan_to_num_(math.inf, math.inf, -math.inf).view(2, len(both) // 2)
    return torch.ne(firsts, seconds).any()

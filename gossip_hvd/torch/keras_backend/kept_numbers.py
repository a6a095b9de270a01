"""Lets an optimizer of Keras run on a GPU during backward, without a wait of the host.

Keras makes a tensor of a number such as Adam's ``beta_1`` in every update. That copy to the GPU
blocks until all queued work is done, so in a hook it would stall the rest of backward.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

MOST_KEPT = 256
"""Numbers that change in every step must not fill the memory."""


class KeptNumbers(TorchFunctionMode):
    """Within this context, ``torch.as_tensor`` of a number returns the tensor of the last time."""

    def __init__(self) -> None:
        super().__init__()
        self._tensors: dict[Hashable, torch.Tensor] = {}

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        if not (func is torch.as_tensor and args and isinstance(args[0], int | float)):
            return func(*args, **kwargs)
        key = repr((args, kwargs))
        if key not in self._tensors or self._tensors[key]._version:  # It was changed in place.
            if len(self._tensors) >= MOST_KEPT:
                self._tensors.clear()
            self._tensors[key] = func(*args, **kwargs)
        return self._tensors[key]

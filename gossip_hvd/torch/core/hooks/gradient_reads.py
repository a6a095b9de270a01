"""Notices whether a script reads its gradients between backward and the step.

No call says so: under DDP a script just uses ``p.grad``. So in that interval the gradients have a
subclass of ``Tensor``, whose ``__torch_function__`` reports the first use and ends the watch.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar

import torch

OWN_CODE = "gossip_hvd.torch.core.", "gossip_hvd.anywhere.data."
"""These modules use gradients too, and decide nothing by them."""


class _WatchedGradient(torch.Tensor):
    """The base of the class that each ``GradientReads`` gives to its gradients."""

    watcher: ClassVar[weakref.ref[GradientReads]]

    @classmethod
    def __torch_function__(
        cls,
        func: Any,
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        is_own = sys._getframe(1).f_globals.get("__name__", "").startswith(OWN_CODE)
        for kind in () if is_own else types:
            if issubclass(kind, _WatchedGradient) and (watcher := kind.watcher()):
                watcher.has_read = True
                watcher.stop()
        with torch._C.DisableTorchFunctionSubclass():
            return func(*args, **(kwargs or {}))


class GradientReads:
    """Watches the gradients of one optimizer, until the script has read one.

    Attributes:
        has_read: whether it has; also True for gradients that cannot be watched, as sharded ones.
    """

    def __init__(self) -> None:
        self.has_read = False
        self._kind = type("Tensor", (_WatchedGradient,), {"watcher": weakref.ref(self)})
        self._watched: list[weakref.ref[torch.Tensor]] = []

    def start(self, parameters: Iterable[torch.Tensor]) -> None:
        """Watch the gradients of these parameters, which backward has finished."""
        self.stop()
        if self.has_read:
            return
        gradients = [gradient for p in parameters if (gradient := p.grad) is not None]
        if any(type(gradient) is not torch.Tensor for gradient in gradients):
            self.has_read = True
            return
        self._watched = [*map(weakref.ref, gradients)]
        for gradient in gradients:
            gradient.__class__ = self._kind

    def stop(self) -> None:
        """Make them plain tensors again."""
        watched, self._watched = self._watched, []
        for reference in watched:
            if (gradient := reference()) is not None:
                gradient.__class__ = torch.Tensor

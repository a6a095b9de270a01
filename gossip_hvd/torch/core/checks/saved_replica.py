"""Sees when the program saves trained parameters, for the check ``SavedReplica``.

``torch.save`` asks the taggers of ``register_package`` about every storage that it writes. Ours
names no device, and only looks whether the storage holds a trained parameter, or a copy of one.

safetensors, which ``save_pretrained`` uses, has no hook. Libraries import its public functions by
name, so the private function to which all of them pass their tensors is wrapped.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import traceback
import weakref
from collections.abc import Callable
from importlib import import_module
from typing import Any

import torch

from gossip_hvd.failures.children import in_child
from gossip_hvd.torch.core.checks.observers import TorchCheck

FLATTENING = ("_flatten", "_flatten_as_ptr")
"""The names of that function in older and newer versions of safetensors."""

WRITERS = ("safetensors", "transformers", "peft", "diffusers", "accelerate", "huggingface_hub")
"""Packages that save on behalf of the program, whose own line the warning names."""

PRIORITY = -7
"""Lower than that of any device, since the first tagger that names one is the last to be asked."""

COMPARED = 256
"""Bytes by which the copy of a parameter is recognized."""

_observers: weakref.WeakSet[SavedParameters] = weakref.WeakSet()


class SavedParameters(TorchCheck):
    """Follows the saves of one optimizer's parameters."""

    topic = "saved parameters"

    def start(self) -> bool:
        """It hears of saves, and needs no event of a step."""
        if self.checks.on and self.seen.model.traits.may_gossip:
            _follow_saves()
            _observers.add(self)
        return False

    def saving(self, storage: Any) -> None:
        """Tell the check if this storage, which is being written, holds a replica's weights."""
        check = self.checks.saves
        is_watching = check.is_watching and self._seen() is not None
        if is_watching and self._holds_weights(storage) and (line := _line_that_saves()):
            check.saved(line, self.seen.model.merging)

    def _holds_weights(self, storage: Any) -> bool:
        trained = self.seen.parameters.exchanged
        first = next((p for p in self.seen.parameters.names if p in trained), None)
        if first is None:
            return False
        own = first.untyped_storage()
        if own.data_ptr() == storage.data_ptr():
            return True
        return own.nbytes() == storage.nbytes() and _first_bytes(own) == _first_bytes(storage)


def _first_bytes(storage: Any) -> list[int]:
    values = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
    return values[:COMPARED].tolist()


def _line_that_saves() -> str:
    """Return the program's file and line that save; empty if it only pickles a tensor."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        package = module.partition(".")[0]
        if module not in (__name__, "torch.serialization") and package not in WRITERS:
            return (
                "" if package in ("torch", "gossip_hvd") else f"{frame.f_code.co_filename}:{line}"
            )
    return ""


@functools.cache
def _follow_saves() -> None:
    torch.serialization.register_package(PRIORITY, _look_at, lambda storage, location: None)
    with contextlib.suppress(Exception):  # safetensors is optional, and may be imported later.
        module = import_module("safetensors.torch")
        for name in vars(module).keys() & FLATTENING:
            setattr(module, name, _looking_at_tensors(getattr(module, name)))


def _looking_at_tensors(flatten: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function of safetensors whose first argument is a dict of the tensors to save."""

    @functools.wraps(flatten)
    def wrapper(tensors: Any, *args: Any, **kwargs: Any) -> Any:
        with contextlib.suppress(Exception):  # safetensors reports what it cannot save.
            for tensor in tensors.values():
                _look_at(tensor.untyped_storage())
        return flatten(tensors, *args, **kwargs)

    return wrapper


def _look_at(storage: Any) -> None:
    """The tagger; no error of this check may fail a save."""
    for observer in [] if in_child() else [*_observers]:
        with contextlib.suppress(Exception):
            observer.saving(storage)

"""Tells rank-local parameters from replicas: which kind of optimizer has trained them.

The optimizers may be gone when a model is merged, so their parameters are marked while they step.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Hashable, Iterable, Mapping
from typing import Any

import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.optim.optimizer import register_optimizer_step_post_hook

from gossip_hvd.job.context import Session


class Marks:
    """A set of tensors that keeps none alive; a weak reference would break ``swap_tensors``."""

    def __init__(self) -> None:
        self._storages: dict[int, StorageWeakRef] = {}

    def add(self, tensors: Iterable[torch.Tensor]) -> None:
        """Mark these tensors, and forget those that are gone."""
        self._storages = {key: one for key, one in self._storages.items() if not one.expired()}  # type: ignore[no-untyped-call]
        self._storages.update((id(t), found) for t in tensors if (found := _storage(t)) is not None)

    def __contains__(self, tensor: torch.Tensor) -> bool:
        known, found = self._storages.get(id(tensor)), _storage(tensor)
        return known is not None and found is not None and known.cdata == found.cdata


def _storage(tensor: torch.Tensor) -> StorageWeakRef | None:
    plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
    return StorageWeakRef(tensor.untyped_storage()) if plain else None  # type: ignore[no-untyped-call]


_replicated, _stepped = Marks(), Marks()
_sizes: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
"""For each optimizer whose parameters are marked, how many groups it had."""


def replicate(current: Session, parameters: Iterable[torch.Tensor]) -> None:
    """A distributed optimizer has these parameters; from now on follow all others too."""
    _replicated.add(parameters)
    if "plain optimizers" not in current.closers:
        current.closers["plain optimizers"] = register_optimizer_step_post_hook(_mark).remove


def _mark(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    if isinstance(optimizer, Hashable) and _sizes.get(optimizer) != len(optimizer.param_groups):
        _sizes[optimizer] = len(optimizer.param_groups)
        # Again for a distributed one: the model may have moved since it was wrapped.
        (_replicated if "gossip" in vars(optimizer) else _stepped).add(_held(optimizer))


def _held(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [p for group in vars(optimizer).get("param_groups", ()) for p in group["params"]]


def local_among(
    named: Mapping[str, torch.Tensor], replicas: Iterable[torch.Tensor], *, search: bool = False
) -> dict[str, torch.Tensor]:
    """Those of a model's parameters that are trained apart; none unless others are replicas.

    Args:
        named: the model's.
        replicas: those of the distributed optimizers that still exist.
        search: whether to look for optimizers that have not stepped yet; it takes a moment.
    """
    known = set(replicas)
    others = {n: p for n, p in named.items() if p not in known and p not in _replicated}
    if len(others) == len(named):
        return {}
    others = {name: p for name, p in others.items() if p.requires_grad}
    held: set[torch.Tensor] = set()
    if search and others:
        optimizers = (
            one for one in gc.get_objects() if issubclass(type(one), torch.optim.Optimizer)
        )
        held = {p for optimizer in optimizers for p in _held(optimizer)}
    # A gradient shows one that the program updates by hand, unless it does so from a master copy.
    masters = {p.shape for p in known.difference(named.values())}
    by_hand = {p for p in others.values() if p.grad is not None and p.shape not in masters}
    return {n: p for n, p in others.items() if p in _stepped or p in held or p in by_hand}

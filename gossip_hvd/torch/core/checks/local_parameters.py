"""Tells rank-local parameters from replicas: they get gradients, and no distributed optimizer.

Gradients and optimizers may be gone when a model is merged, so parameters are marked in training.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable, Mapping

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from gossip_hvd.auto.sampling.samples import is_sampled
from gossip_hvd.torch.core.checks.observers import TorchCheck
from gossip_hvd.torch.core.hooks import modules

Tensors = Mapping[str, torch.Tensor]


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


_replicated, _with_gradient = Marks(), Marks()


def replicate(parameters: Iterable[torch.Tensor]) -> None:
    """A distributed optimizer has these parameters."""
    _replicated.add(parameters)


class GradientMarks(TorchCheck):
    """Marks the parameters that get gradients beside those of a distributed optimizer."""

    topic, may_rest = "gradient marks", True

    def start(self) -> bool:
        """A merge needs the marks, also if the checks are off."""
        return True

    def on_reduction(self) -> None:  # noqa: D102
        if is_sampled(self.sampler.count):
            replicas = self.seen.parameters.names
            _replicated.add(replicas)  # The model may have moved since it was wrapped.
            others = (p for one in modules.known() for p in modules.own(one) if p not in replicas)
            _with_gradient.add(p for p in others if p.is_leaf and p.grad is not None)


def local_among(named: Tensors, replicas: Iterable[torch.Tensor]) -> dict[str, torch.Tensor]:
    """Those of a model's parameters that are trained apart; none unless others are replicas.

    Args:
        named: the model's.
        replicas: those of the distributed optimizers that still exist.
    """
    known = set(replicas)
    others = {n: p for n, p in named.items() if p not in known and p not in _replicated}
    if len(others) == len(named):
        return {}
    others = {name: p for name, p in others.items() if p.requires_grad}
    if not others:
        return {}
    # A replica that no module holds is a master copy, from which the program updates the model.
    held = {p for module in modules.holders(known) for p in modules.own(module)}
    masters = {p.shape for p in known.difference(named.values(), held)}
    local = {p for p in others.values() if p.grad is not None or p in _with_gradient}
    local = {p for p in local if p.shape not in masters}
    if not local.issuperset(others.values()):  # Before the first step nothing has a gradient.
        local |= _in_any_optimizer()
    return {name: p for name, p in others.items() if p in local}


def _in_any_optimizer() -> set[torch.Tensor]:
    """It takes a moment; PyTorch keeps no list of optimizers."""
    optimizers = [one for one in gc.get_objects() if issubclass(type(one), torch.optim.Optimizer)]
    groups = (group for one in optimizers for group in vars(one).get("param_groups", ()))
    return {p for group in groups for p in group["params"]}

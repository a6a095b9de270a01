"""Checks at the end of a job that machines which have merged their replicas still hold one model.

Each merge notes a hash of a sample of every trained tensor, and the next step of any optimizer
forgets it. If it is still there at the end, the hashes are taken again and compared between the
machines. Those of a model that the program deletes are taken when it is deleted.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from gossip_hvd.adapter.local_parameters import listed
from gossip_hvd.advice import name_of
from gossip_hvd.errors import ModelsDifferError
from gossip_hvd.job.agreement import digest, gather_values
from gossip_hvd.job.context import Session

SAMPLED = 4096
"""About so many values of each tensor are hashed."""

Hashes = dict[str, tuple[str, str]]
"""By the name of each tensor, its shape and dtype, and the hash of its sample."""


class TrainedWeights(NamedTuple):
    """The tensors that one optimizer trains.

    Attributes:
        tensors: by name.
        sample: returns the bytes of a tensor's values at the indices of ``sampled``.
    """

    tensors: Mapping[str, Any]
    sample: Callable[[Any], bytes]

    def hashes(self) -> Hashes:
        """Return the hashes of all tensors that can still be read."""
        found = {}
        for name, tensor in self.tensors.items():
            with suppress(Exception):  # The program may have freed or offloaded it.
                kind = f"{tuple(tensor.shape)} {tensor.dtype}"
                found[name] = kind, digest([self.sample(tensor)])[:12]
        return found


def sampled(size: int) -> slice:
    """Return the indices of the sample of a flat tensor; an odd stride meets all columns."""
    return slice(None, None, size // SAMPLED | 1)


@dataclass
class _Merge:
    """One model's hashes after its last merge; ``final`` is set if the model has been deleted."""

    place: str
    merged: Hashes
    holder: weakref.ref[MergedWeights]
    final: Hashes | None = None

    def changes(self) -> dict[str, tuple[str, bool]]:
        """Return the present hash of each tensor, and whether it has changed since the merge."""
        holder = self.holder()
        present = self.final if holder is None else holder.weights.hashes()
        changes = {}
        for name, (kind, now) in (present or {}).items():
            merged_kind, merged = self.merged.get(name, ("", ""))
            if kind == merged_kind:  # A model may be converted for export.
                changes[name] = (now, now != merged)
        return changes


_merges: dict[int, _Merge] = {}
"""By the number of each model, its merge, unless an optimizer has stepped since."""


class MergedWeights:
    """Notes a merge; the model holds this object, so that both are deleted together.

    Args:
        number: of the model.
        place: equal on the ranks that hold the same part of the model.
        weights: those that were merged.
    """

    def __init__(self, number: int, place: str, weights: TrainedWeights) -> None:
        self.weights = weights
        self._number = number
        self._merges = _merges  # The module's names may be gone when Python exits.
        self._merge = _Merge(place, weights.hashes(), weakref.ref(self))
        _merges[number] = self._merge

    def __del__(self) -> None:
        """Take the final hashes, if the merge still counts."""
        with suppress(AttributeError):  # An interrupt may have ended ``__init__``.
            if self._merges.get(self._number) is self._merge:
                self._merge.final = self.weights.hashes()


def forget_merges() -> None:
    """An optimizer steps, so the replicas may differ again."""
    _merges.clear()


def forget_deleted_models() -> None:
    """A broadcast may have changed the weights of models whose optimizers are gone."""
    for number, merge in [*_merges.items()]:
        if merge.final is not None:
            _merges.pop(number, None)


class Difference(NamedTuple):
    """Weights that were merged, and differ between the machines now.

    Attributes:
        names: of the tensors.
        changers: the machines that have changed them, in order.
        by_all: whether these are all machines.
    """

    names: list[str]
    changers: list[int]
    by_all: bool


def find_difference(current: Session) -> Difference | None:
    """Compare the weights that were merged last between the machines; all ranks must call."""
    mine = {f"{number} {merge.place}": merge.changes() for number, merge in [*_merges.items()]}
    every = gather_values(current.world, [current.node, mine], "comparing the final weights")
    for key in dict.fromkeys(key for _, models in every for key in models):
        holders = {node: models[key] for node, models in every if key in models}
        if len(holders) > 1 and (difference := _difference(holders)):
            return difference
    return None


def compare_machines(current: Session) -> ModelsDifferError | None:
    """Return the error if merged weights differ at the end of the job; all ranks must call."""
    difference = find_difference(current)
    forget_merges()
    if difference is None:
        return None
    who = "every machine has changed them in another way"
    if not difference.by_all:
        who = f"only machine {' and '.join(map(str, difference.changers))} has changed them"
    return ModelsDifferError(
        f"the machines end with different models: they differ in {listed(difference.names)}. The "
        f"last merge made these weights equal, and no step has followed, but {who} since. Usually "
        "the program has loaded each machine's own moving average or checkpoint. The training is "
        f"complete: take the files of machine {difference.changers[0]}. To get one model, merge or "
        "broadcast the weights after that change. If they are meant to differ, call "
        f"{name_of('hvd.shutdown')}() before it."
    )


def _difference(holders: Mapping[int, Mapping[str, tuple[str, bool]]]) -> Difference | None:
    """Find the tensors that a machine has changed, and that differ between the machines."""
    names = []
    changers: set[int] = set()
    for name in next(iter(holders.values())):
        found = {node: tensors[name] for node, tensors in holders.items() if name in tensors}
        changed = {node for node, (_, has_changed) in found.items() if has_changed}
        if changed and len({now for now, _ in found.values()}) > 1:
            names.append(name)
            changers |= changed
    if not names:
        return None
    return Difference(names, sorted(changers), len(changers) == len(holders))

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
        self._number, self._weights, self._merges = number, weights, _merges
        self._merge = _merges[number] = _Merge(place, weights.hashes(), weakref.ref(self))

    def finish(self) -> None:
        """Take the final hashes, if the merge still counts."""
        if self._merges.get(self._number) is self._merge:
            self._merge.final = self._weights.hashes()

    def __del__(self) -> None:
        with suppress(AttributeError):  # An interrupt may have ended ``__init__``.
            self.finish()


def forget_merges() -> None:
    """An optimizer steps, so the replicas may differ again."""
    _merges.clear()


def forget_deleted_models() -> None:
    """A broadcast may have changed the weights of models whose optimizers are gone."""
    for number, merge in [*_merges.items()]:
        if merge.final is not None:
            _merges.pop(number, None)


def compare_machines(current: Session) -> ModelsDifferError | None:
    """Return the error if merged weights differ now; all ranks must call."""
    for merge in [*_merges.values()]:
        if (holder := merge.holder()) is not None:
            holder.finish()
    mine = {
        f"{number} {merge.place}": {
            name: [now, now != merge.merged[name][1]]
            for name, (kind, now) in (merge.final or {}).items()
            if merge.merged.get(name, ("",))[0] == kind  # A model may be converted for export.
        }
        for number, merge in [*_merges.items()]
    }
    forget_merges()
    every = gather_values(current.world, [current.node, mine], "comparing the final weights")
    for key in dict.fromkeys(key for _, models in every for key in models):
        holders = {node: models[key] for node, models in every if key in models}
        if len(holders) > 1 and (error := _difference(holders)):
            return error
    return None


def _difference(holders: Mapping[int, Mapping[str, list[Any]]]) -> ModelsDifferError | None:
    """Describe the tensors that a machine has changed, and that differ between the machines."""
    names, changers = [], set()
    for name in next(iter(holders.values())):
        found = {node: tensors[name] for node, tensors in holders.items() if name in tensors}
        changed = {node for node, (_, has_changed) in found.items() if has_changed}
        if changed and len({now for now, _ in found.values()}) > 1:
            names.append(name)
            changers |= changed
    if not names:
        return None
    who = (
        "every machine has changed them in another way"
        if len(changers) == len(holders)
        else f"only machine {' and '.join(map(str, sorted(changers)))} has changed them"
    )
    return ModelsDifferError(
        f"the machines end with different models: they differ in {listed(names)}. The last merge "
        f"made these weights equal, and no step has followed, but {who} since. Usually a callback "
        "has restored each machine's own best weights, or the machines have loaded different "
        "checkpoints. Merge or broadcast the weights after that. If they are meant to differ, "
        f"call {name_of('hvd.shutdown')}() before you change them."
    )

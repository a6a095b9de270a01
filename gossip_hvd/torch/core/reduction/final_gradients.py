"""Keeps the invariant that a gradient does not change while it is reduced.

A parameter's hook does not prove that its gradient is final. A re-entrant checkpoint adds to it for
every use of the parameter, a later hook may edit it, and an offloaded one may still be on its way.
So a gradient is reduced during backward only after a pass in which it stayed as its hook saw it.
All others are reduced when backward ends.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence

import torch

from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.core.operations.dtensors import is_dtensor, local
from gossip_hvd.torch.core.reduction.gradients import Named


class FinalGradients:
    """Learns which gradients are final when their hook runs; parameters are known by their id.

    Attributes:
        late: those whose gradient has been seen to change after its hook.
    """

    def __init__(self) -> None:
        self.late: set[int] = set()
        self._known: set[int] = set()  # those that a pass has shown to be final or late
        # A tuple of both for each tensor would start the garbage collector in every step.
        self._seen: dict[int, torch.Tensor | None] = {}
        self._versions: dict[int, int] = {}
        self._norms: dict[int, torch.Tensor] = {}
        self._aliases: dict[int, weakref.ref[torch.Tensor]] = {}
        self._are_final = False  # Backward has ended without a change, so none can follow.

    def arrived(self, parameter: torch.Tensor) -> bool:
        """Its hook runs; returns whether the gradient may be reduced now."""
        key = id(parameter)
        if key in self._seen:  # FSDP adds to a gradient without counting its version.
            self._versions[key] = -1
            return False
        is_known = key in self._known
        if not is_known or key in self._aliases:
            self._separate(parameter)
        gradient = self._seen[key] = parameter.grad
        self._versions[key] = 0 if gradient is None else gradient._version
        if not is_known and (norm := _norm(parameter)) is not None:
            self._norms[key] = norm
        return is_known and key not in self.late

    def _separate(self, parameter: torch.Tensor) -> None:
        """Give a gradient that is a part of a larger tensor a version counter of its own.

        After ``torch.cat`` of parameters, adding to one of their gradients counts for all.
        """
        key, gradient = id(parameter), parameter.grad
        if type(gradient) is not torch.Tensor or gradient.is_sparse or gradient.requires_grad:
            return
        if key in self._aliases and self._aliases[key]() is gradient:
            return
        if gradient.untyped_storage().nbytes() > gradient.numel() * gradient.element_size():
            parameter.grad = alias = gradient.data
            self._aliases[key] = weakref.ref(alias)

    def accept(self, members: Iterable[Named]) -> None:
        """These gradients are the ones to keep, also if the reduction has written them."""
        for _, parameter in () if self._are_final else members:
            key = id(parameter)
            gradient = self._seen[key] = parameter.grad
            self._versions[key] = 0 if gradient is None else gradient._version

    def changed(self, members: Iterable[Named]) -> list[Named]:
        """Return those whose gradient the program has changed since their hook ran in this pass."""
        found, seen = [], self._seen
        for name, parameter in () if self._are_final else members:
            key, gradient = id(parameter), parameter.grad
            version = 0 if gradient is None else gradient._version
            if key in seen and (gradient is not seen[key] or version != self._versions[key]):
                found.append((name, parameter))
        return found

    def learn(self, members: Sequence[Named]) -> set[int]:
        """Backward is over, and nothing else has been written; returns those that have changed."""
        changed = {id(parameter) for _, parameter in self.changed(members)}
        self.late |= changed
        self._known |= changed
        if new := self._seen.keys() - self._known:
            for parameter in [p for _, p in members if id(p) in new]:
                self._compare_values(parameter)
        self._norms.clear()
        self._are_final = not changed
        return changed

    def _compare_values(self, parameter: torch.Tensor) -> None:
        """Writes through ``.data``, and copies from a GPU, show in the values only."""
        then, now = self._norms.get(id(parameter)), _norm(parameter)
        if then is None or now is None or bool(then.isfinite()):
            self._known.add(id(parameter))
            same = then is None or now is None or bool(then == now)
            if not same or _is_offloaded(parameter):
                self.late.add(id(parameter))

    def forget_pass(self) -> None:
        """The gradients of this pass have been reduced, or its backward has raised."""
        self._are_final = False
        self._seen.clear()
        self._versions.clear()
        self._norms.clear()

    def drop(self, ids: set[int]) -> None:
        """Forget these parameters; an id may be another one's later."""
        self.late -= ids
        self._known -= ids
        for key in ids:
            self._aliases.pop(key, None)


def changed_while_reduced(name: str) -> ConfigError:
    """The error for a gradient that has changed after Horovod was given it."""
    return ConfigError(
        f"the gradient of {name!r} has changed during backward while it was being averaged, which "
        "it did not in earlier steps, so it is wrong now. Likely causes: a block that is used a "
        "varying number of times inside re-entrant checkpoints (pass use_reentrant=False), a "
        "backward() inside backward, or a hook that edits p.grad in some steps (return the new "
        "gradient from a p.register_hook function, or edit it after backward)."
    )


def _norm(parameter: torch.Tensor) -> torch.Tensor | None:
    gradient = parameter.grad
    if gradient is None or gradient.layout != torch.strided:
        return None
    norm: torch.Tensor = torch.linalg.vector_norm(local(gradient).detach())
    return norm


def _is_offloaded(parameter: torch.Tensor) -> bool:
    """FSDP's copy to the host may have ended in time by chance, in the pass that was compared."""
    mesh = getattr(parameter, "device_mesh", None) if is_dtensor(parameter) else None
    return mesh is not None and mesh.device_type != local(parameter).device.type

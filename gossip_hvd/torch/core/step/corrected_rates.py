"""Applies ``lr_correction`` to an optimizer of PyTorch: lr ← f · lr, while it updates the weights.

The parameter groups have the corrected values only between the optimizer's last hook before a step
and its first hook after it, and not while a closure runs. So the script, its scheduler and
``state_dict`` see the user's own values. A decay that the rate multiplies is divided by f.

An optimizer that writes its own rate, for a warm-up say, must not find another one there. Its
groups keep their rates, and their step is stretched instead: x ← x₀ + f (x − x₀). That needs a copy
of their weights during the step.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch

from gossip_hvd import messages
from gossip_hvd.adapter.model import Model
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.lr_correction.history import Trial
from gossip_hvd.engine.lr_correction.response import StepResponse
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer
from gossip_hvd.torch.core.optimizers.sampled_optimizer import SampledOptimizer
from gossip_hvd.torch.core.optimizers.sandbox import decay_keys
from gossip_hvd.torch.core.optimizers.step_responses import Behaviour
from gossip_hvd.torch.core.step.step_effects import outside_name

Group = dict[str, Any]


class _Change(NamedTuple):
    """One value of a parameter group that is multiplied during a step."""

    group: Group
    key: str
    original: Any
    corrected: Any
    multiple: float


class CorrectedRates:
    """Corrects the optimizer's groups during a step, by how it steps each parameter.

    Args:
        model: has the option and the factor.
        optimizer: the program's.
    """

    def __init__(self, model: Model, optimizer: WrappedOptimizer) -> None:
        self._model, self._optimizer = model, optimizer
        self._behaviours: dict[int, Behaviour] = {}
        self._uncorrected: set[int] = set()
        self._changes: list[_Change] = []
        self._splits: list[tuple[Group, list[torch.Tensor], Group]] = []
        self._copies: dict[int, Group] = {}
        self._given_rates: list[tuple[Group, Any]] = []  # during a step
        self._starts: list[tuple[torch.Tensor, torch.Tensor, float]] = []  # x, x₀ and f
        self._writes_rates = False
        is_known = optimizer.kind is torch.optim.SGD
        self._may_try = model.traits.corrects_lr and not (is_known or outside_name(optimizer.kind))

    def take_behaviours(self, found: dict[int, Behaviour]) -> None:
        """Go on with the behaviours of the optimizer's present parameters, by their ids."""
        self._writes_rates |= any(one.writes_rate for one in found.values())
        linear = {key for key, one in found.items() if one.response.is_linear}
        # LARS steps its biases as SGD does, so they have the right length already.
        self._behaviours, self._uncorrected = found, set() if len(linear) == len(found) else linear

    def response_of(self, parameter: torch.Tensor) -> StepResponse | None:
        """Return how the optimizer steps a parameter; None if that is not known."""
        behaviour = self._behaviours.get(id(parameter))
        return behaviour and behaviour.response

    def trial_of(self, parameters: Sequence[torch.Tensor], places: Array) -> Trial | None:
        """Return the optimizer as it is now, for these sampled values; None if it is not needed.

        A step of a fixed length does not depend on the size of earlier gradients.
        """
        correction = self._model.engine.lr_correction
        if not (self._may_try and correction and correction.wants_sample):
            return None
        responses = enumerate(map(self.response_of, parameters))
        tried = {row: parameters[row] for row, one in responses if one and not one.has_fixed_length}
        try:
            return SampledOptimizer(self._optimizer.itself, tried, places) if tried else None
        except TypeError as error:
            messages.debug(f"lr_correction cannot measure the optimizer's history: {error}")
            return None

    def groups_by_parameter(self) -> dict[int, Group]:
        """Return the group that the next step will use for each parameter, by the latter's id."""
        found = self._optimizer.groups_by_parameter()
        for place, group in enumerate(self._optimizer.groups):
            if not group.get("differentiable") and (changes := [*self._changes_of(group)]):
                # Predictions recognize a group by its identity, so the copy stays one object.
                copy = self._copies.setdefault(place, {})
                copy.clear()
                copy.update(group, **{change.key: change.corrected for change in changes})
                found.update(dict.fromkeys(map(id, self._corrected_in(group)), copy))
        return found

    def apply(self) -> None:
        """Give the optimizer's groups the corrected values."""
        self.restore()
        groups = self._optimizer.groups
        for group in tuple(groups):
            changes = [*self._changes_of(group)]
            if self._writes_rates:
                self._keep_start(group)
            elif changes and self._uncorrected and not self._optimizer.holds_others:
                self._split_off_uncorrected(group)
            group.update({change.key: change.corrected for change in changes})
            self._changes += changes
        self._given_rates = [(group, group.get("lr")) for group in groups]

    def finish(self) -> None:
        """End a step that has succeeded: stretch it where the rate was not multiplied."""
        for group, given in self._given_rates:
            rate = group.get("lr")
            self._writes_rates |= isinstance(rate, float) and rate != given
        with torch.no_grad():
            for parameter, start, factor in self._starts:
                parameter.lerp_(start, 1 - factor)
        self.restore()

    def _keep_start(self, group: Group) -> None:
        if (factor := self._model.engine.lr_factor) != 1:
            stepped = (p for p in self._corrected_in(group) if p.requires_grad)
            self._starts += [(p, p.detach().clone(), factor) for p in stepped]

    def restore(self) -> None:
        """Give the groups the user's values back, with whatever the step has changed of them."""
        self._starts, self._given_rates = [], []
        while self._changes:
            group, key, original, corrected, multiple = self._changes.pop()
            group[key] = original if group[key] is corrected else group[key] / multiple
        while self._splits:
            group, parameters, added = self._splits.pop()
            group["params"] = parameters
            self._optimizer.groups[:] = [one for one in self._optimizer.groups if one is not added]

    def restore_after_error(self) -> None:
        """As ``restore``, when the script has run since a step raised; what it has set stays."""
        untouched = [one for one in self._changes if one.group[one.key] is one.corrected]
        if len(untouched) < len(self._changes):
            messages.warn(
                "rate after an error",
                "optimizer.step() raised while lr_correction had multiplied the learning rate by "
                f"{self._model.engine.lr_factor:.2f}, and the script then changed the rate or the "
                "weight decay. The new value stays. If it was computed from the old one, set it "
                "again.",
            )
        self._changes = untouched
        self.restore()

    def _changes_of(self, group: Group) -> Iterator[_Change]:
        factor = self._model.engine.lr_factor
        if factor == 1 or group.get("lr") is None or not (corrected := self._corrected_in(group)):
            return
        multiples = {} if self._writes_rates else {"lr": factor}
        behaviour = self._behaviours.get(id(corrected[0]))
        if behaviour is None or behaviour.divides_decay:
            multiples |= dict.fromkeys(decay_keys(group), 1 / factor)
        for key, multiple in multiples.items():
            yield _Change(group, key, group[key], group[key] * multiple, multiple)

    def _corrected_in(self, group: Group) -> list[torch.Tensor]:
        parameters: list[torch.Tensor] = group["params"]
        if not self._uncorrected:
            return parameters
        return [p for p in parameters if id(p) not in self._uncorrected]

    def _split_off_uncorrected(self, group: Group) -> None:
        """Let a further group, which has the user's values, hold the uncorrected parameters."""
        if others := [p for p in group["params"] if id(p) in self._uncorrected]:
            added = {**group, "params": others}
            self._splits.append((group, group["params"], added))
            group["params"] = self._corrected_in(group)
            self._optimizer.groups.append(added)

"""Reads from PyTorch's optimizer and tensors what the subscribers of a sampler want."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, TypeGuard

import numpy as np
import torch

from gossip_hvd.auto.sampling import hyperparameters
from gossip_hvd.auto.sampling.hyperparameters import Details, Reading
from gossip_hvd.auto.sampling.sampler import Values
from gossip_hvd.auto.sampling.samples import (
    Floats,
    Probe,
    Sample,
    TableGradient,
    is_table,
)
from gossip_hvd.buffer.sampling import places_of_step, spread
from gossip_hvd.torch.core.checks import mistakes
from gossip_hvd.torch.core.checks.observers import Observed
from gossip_hvd.torch.core.checks.sampled_values import (
    select,
    to_host,
    used_rows,
    weight_rows,
)
from gossip_hvd.torch.core.hooks.wrapped import weakly
from gossip_hvd.torch.core.operations.dtensors import local


class CheckedSteps:
    """Tells the sampler of a model about the steps of its optimizer, on a rank that has data.

    Its public methods are the events of a step, in their order.
    """

    def __init__(self, seen: Observed) -> None:
        self.seen = seen
        self._sampler, self._optimizer = seen.sampler, seen.optimizer
        self._parameters, self._shadows = seen.parameters, seen.shadows
        self._probe: Probe | None = None
        self._probed: list[torch.Tensor] = []  # the parameters of the probe
        self._places = np.empty((0, 0), np.int64)  # a row of flat indices for each
        self._selected: dict[str, list[torch.Tensor]] = {}  # by field of the probe; not yet copied
        self._start: Sample | None = None
        self._trained = seen.parameters.exchanged
        self._has_own_gradient = False
        self._is_unread = False  # whether nobody wants any tensor of this step
        seen.sampler.read_weights = weakly(self._weights)

    def begins(self) -> None:
        """Backward has its first gradient; from now on the program's hooks may change weights."""
        if not self._sampler.count and self._sampler.may_want(Values.WEIGHTS):
            with self._sampler.reading(Values.WEIGHTS):
                self._start = self._weights()

    def reduced_in_node(self, blocked_by: str | None) -> None:
        """No round has changed the gradients yet.

        Args:
            blocked_by: why backward has not overlapped; empty if it has, None if it did not try.
        """
        sampler, engine = self._sampler, self.seen.model.engine
        sampler.reduced(engine.reductions)
        if blocked_by is not None and engine.backward and not engine.alone:
            engine.record.mark("backward", about=blocked_by)
        start, self._start = self._start, None
        before, self._trained = self._trained, self._parameters.exchanged
        self._is_unread = before is self._trained and not (self._probe or sampler.may_read_tensors)
        if self._is_unread:
            return
        with sampler.reading(Values.WEIGHTS):
            if sampler.wants(Values.WEIGHTS) and not self._shadows.following:
                sampler.weighed(start or self._weights())
            if before is not self._trained and sampler.enabled and sampler.total > 1:
                sampler.added(self._weights(but=before))
        if sampler.wants(Values.TABLES):
            with sampler.reading(Values.TABLES):
                sampler.saw_tables(self._tables())

        self._has_own_gradient = sampler.all_reduces
        if self._has_own_gradient:  # The round will replace it by the mean of all nodes.
            self._sample_gradient()

    def _weights(self, but: Collection[torch.Tensor] = ()) -> Sample | None:
        """This rank's shards of all that is trained."""
        trained = self._parameters.exchanged.difference(but)
        named = {n: local(p).detach() for p, n in self._parameters.names.items() if p in trained}
        named = {n: torch.view_as_real(t) if t.is_complex() else t for n, t in named.items()}
        named = {n: t for n, t in named.items() if t.numel() and _is_real(t)}
        return Sample([*named], weight_rows([*named.values()])) if named else None

    def _tables(self) -> list[TableGradient]:
        """Return the gradients of all tables; of a sharded one, rank 0 has the first rows."""
        tables = []
        for parameter, name in self._parameters.names.items():
            shard = local(parameter)
            if parameter.grad is not None and _is_real(shard) and is_table(parameter.shape):
                label = name if len(shard) == len(parameter) else f"{name}[:{len(shard)}]"
                tables.append((label, shard.shape, local(parameter.grad)))
        used = used_rows([gradient for _, _, gradient in tables])
        return [
            TableGradient(name, shape, *rows, gradient.is_sparse)
            for (name, shape, gradient), rows in zip(tables, used, strict=True)
        ]

    def reduced(self) -> None:
        """The gradients are those that the program gets."""
        if not (self._is_unread or self._has_own_gradient):
            self._sample_gradient()

    def _sample_gradient(self) -> None:
        with self._sampler.reading(Values.STEP):
            if self._due() is not None:
                self._selected.pop("used", None)
                self._select("gradient", (p.grad for p in self._probed))

    def before_step(self) -> None:
        """The program has done with the gradients, unless the step has a closure."""
        sampler, reading = self._sampler, None
        if sampler.wants(Values.HYPERPARAMETERS) and not self._shadows.following:
            with sampler.reading(Values.HYPERPARAMETERS):
                reading = Reading(self._rates(), self._details)
        sampler.stepping(reading)
        if self._is_unread:
            return
        with self._sampler.reading(Values.STEP):
            if self._due() is not None:
                self._select("used", (p.grad for p in self._probed))

    def prepared(self) -> None:
        """The weights are those that the optimizer begins with."""
        if self._probe is not None:
            with self._sampler.reading(Values.STEP):
                self._select("before", self._probed)
                self._probe.trial = self.seen.trial_of(self._probed, self._places)

    def after_closure(self) -> None:
        """The step's closure has returned, so the program has done with the gradients."""
        if self._probe is not None:
            with self._sampler.reading(Values.STEP):
                self._select("used", (p.grad for p in self._probed))

    def after_step(self) -> None:
        """The optimizer has stepped, and nothing is mixed yet."""
        probe, self._probe = self._probe, None
        if probe is not None and {"gradient", "before"} <= self._selected.keys():
            with self._sampler.reading(Values.STEP):
                self._select("after", self._probed)
                found = self._copy_selected()
                probe.before, probe.after = found["before"], found["after"]
                probe.gradient = found["gradient"] / mistakes.loss_scale()
                probe.used = found.get("used")
                if probe.used is not None:  # A fused optimizer divides by the loss scale itself.
                    probe.used /= float(getattr(self._optimizer.itself, "grad_scale", None) or 1)
                self._sampler.stepped(probe)
        self._probed, self._selected = [], {}

    def _due(self) -> Probe | None:
        if self._shadows.following:
            self._probe = None
        elif self._probe is None and self._sampler.wants(Values.STEP):
            names, trained = self._parameters.names, self._parameters.exchanged
            shards = {p: local(p) for p in names if p in trained}
            shapes = {p: shard.shape for p, shard in shards.items() if _is_real(shard)}
            places = places_of_step(shapes)
            self._probed, self._selected = [*places], {}
            if places:
                self._places = np.stack([*places.values()])
                epsilons = [torch.finfo(p.dtype).eps for p in places]
                sizes = [p.numel() for p in places]
                self._probe = Probe([names[p] for p in places], epsilons, sizes=sizes)
                responses = [*filter(None, map(self.seen.response_of, places))]
                self._probe.responses = responses if len(responses) == len(places) else ()
        return self._probe

    def _select(self, field: str, tensors: Iterable[torch.Tensor | None]) -> None:
        """Keep the sampled values of these tensors on their device, without waiting for it."""
        shards = (None if tensor is None else local(tensor) for tensor in tensors)
        self._selected[field] = select(shards, self._places)

    def _copy_selected(self) -> dict[str, Floats]:
        """Copy all that the step has selected to the host at once; a row for each parameter."""
        rows = to_host([row for rows in self._selected.values() for row in rows])
        matrices = np.split(np.stack(rows), len(self._selected))
        return dict(zip(self._selected, matrices, strict=True))

    def _groups(self) -> dict[str, Mapping[str, Any]]:
        """Some parameter groups, by the words that name them in a warning."""
        groups = self._optimizer.groups
        chosen = spread(range(len(groups)), hyperparameters.GROUPS)
        return {f" of parameter group {i}" * (len(groups) > 1): groups[i] for i in chosen}

    def _rates(self) -> dict[str, float]:
        """Those that can be read without waiting for a GPU."""
        return {
            f"the learning rate{which}": float(rate)
            for which, group in self._groups().items()
            if _is_number(rate := group.get("lr")) and getattr(rate, "is_cpu", True)
        }

    def _details(self) -> Details:
        optimizer = self._optimizer
        rates = [group.get("lr") for group in optimizer.groups]
        values = {
            "the sum of the learning rates": float(sum(map(float, filter(_is_number, rates))))
        }
        first = next(iter(self._parameters.names), None)
        if first is not None and _is_number(steps := optimizer.state_of(first).get("step")):
            values[hyperparameters.STATE_STEPS] = int(steps)
        for which, group in self._groups().items():
            for name, value in hyperparameters.chosen_by_the_user(optimizer.kind, group).items():
                values[f"the optimizer's {name}{which}"] = value
        return Details(values, mistakes.in_scaler())


def _is_real(parameter: torch.Tensor) -> bool:
    plain = type(parameter.data) is torch.Tensor and parameter.layout == torch.strided
    return plain and parameter.is_floating_point()


def _is_number(value: Any) -> TypeGuard[Any]:
    if isinstance(value, torch.Tensor):
        return value.numel() == 1
    return isinstance(value, int | float | np.number)

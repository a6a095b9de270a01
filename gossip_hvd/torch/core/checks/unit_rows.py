"""Notices rows or columns that a program keeps at length 1 without ``after_mixing``.

Their mean is shorter. A loop that restores them after ``step`` trains right, and only calls between
two steps leave them short. An optimizer that restores them does so before every round.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch

from gossip_hvd import messages
from gossip_hvd.buffer.pieces import PIECE
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.torch.core.operations.dtensors import is_dtensor
from gossip_hvd.torch.core.operations.precision import host_float64
from gossip_hvd.torch.core.operations.tensors import overwrite
from gossip_hvd.torch.core.reduction.gradients import Names
from gossip_hvd.transport.world import World

ROUNDING = 1e-5
"""How far a length may be from 1; in 16 bits, the dtype's own precision."""

CLEARLY = 4
"""A row is short if it lacks so many times the rounding."""

TOPIC = "unit rows"

REMEDY = "Restore the length in optimizer.gossip.after_mixing(function)."


class ParameterRows(NamedTuple):
    """The rows of a parameter (``dim`` 1), or its columns (0)."""

    name: str
    parameter: torch.Tensor
    dim: int

    def __str__(self) -> str:
        return f"the {'rows' if self.dim else 'columns'} of {self.name!r}"

    def are_unit(self) -> bool:
        """Whether all have length 1; the first shows it of most parameters that they have not."""
        return all(bool(self._errors(count).abs().max() <= 1) for count in (1, None))

    def are_short(self) -> bool:
        """Whether some have lost their length."""
        return bool(self._errors().min() < -CLEARLY)

    def restore(self) -> None:
        """Give them length 1 again."""
        for block in self._blocks():
            unit = torch.nn.functional.normalize(host_float64(block).flatten(1), dim=self.dim)
            overwrite(block, unit.reshape(block.shape))

    def _blocks(self) -> tuple[torch.Tensor, ...]:
        """Views with whole rows, or whole columns, that are small enough to be copied."""
        tensor = self.parameter.detach()
        along = 1 - self.dim
        bytes_of_one = 8 * tensor.numel() // tensor.shape[along]
        return tuple(torch.split(tensor, max(1, PIECE // bytes_of_one), along))

    def _errors(self, count: int | None = None) -> torch.Tensor:
        """Of the first so many lengths, in units of the rounding."""
        matrices = (block.flatten(1) for block in self._blocks()[:count])
        rows = ((matrix if self.dim else matrix.t())[:count] for matrix in matrices)
        lengths = torch.cat([torch.linalg.vector_norm(some.float(), dim=1) for some in rows])
        return (lengths - 1) / max(ROUNDING, torch.finfo(self.parameter.dtype).eps)


class UnitRows:
    """Watches the parameters of one optimizer; after its first step only those with such rows."""

    def __init__(self) -> None:
        self._after_every_step: list[ParameterRows] | None = None
        self._short: list[ParameterRows] = []

    @property
    def kept_by_optimizer(self) -> list[ParameterRows]:
        """Those that have had length 1 after every step so far."""
        return self._after_every_step or []

    def before_step(self) -> None:
        """Note the rows that were short in this step's forward."""
        self._short = [rows for rows in self._after_every_step or () if rows.are_short()]

    def after_step(self, names: Names) -> None:
        """Raise ConfigError if the optimizer itself has given short rows their length."""
        known = self._after_every_step
        self._after_every_step = (
            _find(names) if known is None else [*filter(ParameterRows.are_unit, known)]
        )
        for rows in filter(ParameterRows.are_unit, self._short):
            raise ConfigError(
                f"the optimizer keeps {rows} at length 1, and the mean with other nodes, which "
                f"follows its step, is shorter. {REMEDY} Or use method='allreduce'."
            )

    @contextmanager
    def kept(self, names: Names, world: World) -> Iterator[None]:
        """Around an average: what has length 1 on all ranks has it afterwards; all must call."""
        found = _find(names)
        every = gather_values(world, [*map(str, found)], "average_parameters")
        common = set.intersection(*map(set, every))
        yield
        for rows in found:
            if str(rows) in common and rows.are_short():
                rows.restore()
                self._warn(f"{rows} had length 1 on all nodes: their mean was scaled to it")

    @contextmanager
    def watched(self, names: Names, world: World) -> Iterator[None]:
        """Around other mixing between two steps: say what it has shortened."""
        found = [] if messages.was_said(TOPIC, self) or world.rank else _find(names)
        yield
        for rows in filter(ParameterRows.are_short, found):
            self._warn(f"{rows} had length 1, and mixing has made them shorter")

    def _warn(self, text: str) -> None:
        messages.warn(TOPIC, f"{text}. {REMEDY}", where="rank_0", once_for=self)


def _find(names: Names) -> list[ParameterRows]:
    every = (
        ParameterRows(name, p, dim)
        for p, name in names.items()
        if p.requires_grad and p.is_floating_point() and p.dim() > 1 and 1 < len(p) < p.numel()
        if not is_dtensor(p)
        for dim in (1, 0)
    )
    return [*filter(ParameterRows.are_unit, every)]

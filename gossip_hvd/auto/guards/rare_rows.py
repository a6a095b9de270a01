"""Warns of embedding tables whose rows are seldom used: they learn less, and are sent whole.

Adam divides a gradient by its size, so a row moves by about the learning rate γ whenever it is
used. With all-reduce, the mean over n nodes makes its gradient n times smaller, and Adam undoes
that. Under gossip the node that has used the row moves it by γ, and the mean of the weights leaves
γ/n. SGD is linear in the gradient, and has no such loss.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.advice import either, how_to_choose_auto
from gossip_hvd.auto.findings import RARE_ROWS, Finding
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.sampled_model import Optimizer
from gossip_hvd.auto.sampling.sampler import Values
from gossip_hvd.auto.sampling.samples import RAREST, Sample, TableGradient

STEPS = 8
"""So many reductions in a row are looked at when a table begins to be trained."""

PERIOD = 32
"""Later ``method="auto"`` looks once in so many reductions, and goes on while rows seem rare."""

AT_FIRST, LATER = 2, 4
"""So many batches in a row must use new rows; a long run has more chances for an accident."""

NEW = 0.7
"""Rows are rare if those that the last batch did not use have this part of the squared gradient."""

NEW_FOR_THE_TUNER = 0.4
"""The same under ``method="auto"``, where a finding only keeps the all-reduce. Word vectors have
about a half, and need 1.4 times the steps under gossip."""

LARGE, UNUSED = 1 << 20, 50
"""Traffic is worth a warning from so many values on, if a batch uses one row in so many."""


class RareRows(Check):
    """Compares the rows that successive batches of rank 0's node use."""

    topic, reads = RARE_ROWS, Values.TABLES
    guards_gossip = may_rest = True
    _first_looks, _looked_at = STEPS, 0

    def start(self) -> bool:  # noqa: D102
        self._last: dict[str, tuple[NDArray[Any], int]] = {}  # used rows; rare batches in a row
        self._judged: set[str] = set()
        return super().start() and self.sampler.exchanges and self.sampler.speaks_for_node

    def is_due(self) -> bool:  # noqa: D102
        sampler = self.sampler
        if sampler.session.world.rank or sampler.hides_own_gradient:  # It may become rank 0.
            return False
        is_time = sampler.total - self._looked_at >= (PERIOD if sampler.chooses_method else RAREST)
        return self._first_looks > 0 or self.is_undecided or is_time

    def on_added_weights(self, sample: Sample) -> None:  # noqa: D102
        self._first_looks = STEPS

    def on_tables(self, tables: Sequence[TableGradient]) -> None:  # noqa: D102
        self._first_looks, self._looked_at = self._first_looks - 1, self.sampler.total
        self.is_undecided = False
        for table in tables:
            is_usable = table.rows.size and np.isfinite(table.squares).all()
            if not is_usable or table.name in self._judged:
                continue
            if table.name not in self._last:
                self._first_looks, self.is_undecided = STEPS - 1, True
            in_a_row = self._rare_batches(table)
            if in_a_row < (AT_FIRST if self._first_looks >= 0 else LATER):
                self.is_undecided = self.is_undecided or in_a_row > 0
            elif self._report(table):
                self.sampler.unsubscribe(self)
                return
            else:
                self._judged.add(table.name)

    def _rare_batches(self, table: TableGradient) -> int:
        """Return how many of the latest batches in a row have each used mostly new rows."""
        used, squares = np.unique(table.rows), table.squares.astype(np.float64)
        before, in_a_row = self._last.get(table.name, (used, 0))
        limit = NEW_FOR_THE_TUNER if self.sampler.chooses_method else NEW
        is_rare = squares[~np.isin(table.rows, before)].sum() > limit * squares.sum()
        in_a_row = in_a_row + 1 if is_rare else 0
        self._last[table.name] = used, in_a_row
        return in_a_row

    def _report(self, table: TableGradient) -> bool:
        """Report the harm that rare rows do; return whether there is any."""
        used, rows = np.unique(table.rows).size, table.shape[0]
        if (model := self.sampler.model()) is None:
            return False
        optimizer = model.factory.facts
        learns_less = self.sampler.gossips and not optimizer.is_linear
        wasteful = bool(table.is_sparse and np.prod(table.shape) >= LARGE and used * UNUSED < rows)
        reason = f"a batch uses {used} of the {rows} rows of {table.name!r}"
        harms = [self._learning(optimizer)] * learns_less + [self._traffic()] * wasteful
        text = " ".join([f"{reason}, and the next batch mostly others.", *harms])
        if learns_less:
            self.report(Finding(RARE_ROWS, self.sampler.total, reason), text)
        elif wasteful:
            self.warn(text)
        return bool(harms)

    def _learning(self, optimizer: Optimizer) -> str:
        learn = "learn" if optimizer.responses or optimizer.rule else "may learn"
        return (
            f"With {optimizer.name} and method {self.method.name!r} such rare rows {learn} more "
            "slowly than with Horovod: an optimizer that normalizes gradients moves a row by one "
            "step on the node that has used it, and mixing divides this step by the number of "
            f"nodes. {how_to_choose_auto()}, or train the table with SGD."
        )

    def _traffic(self) -> str:
        remedy = either(
            horovod=' To send only the rows, as Horovod does, pass method="auto".', attach=""
        )
        model = self.sampler.model()
        name = model.options.typed_name(self.method) if model else self.method.name
        return (
            f"Its gradient is sparse, but method {name!r} sends the whole table between "
            f"nodes.{remedy}"
        )

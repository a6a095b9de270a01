"""Finds nodes that step with different hyperparameters, or have taken different numbers of steps.

Their weights differ anyway, so ``replicas`` cannot see it.
A rank reports to its neighbours after reductions 2, 4, 8, 16, 32, 64, 96, …, and whenever a
constant learning rate changes. It compares their reports with its own record of the same step.

Under ``method="auto"`` a loss scaler skips the same steps on all ranks, so it excuses no lag.
Frequent other skips end its gossip, so counts of steps are compared only after rare ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from gossip_hvd.adapter.first_meeting import is_broadcast_announced
from gossip_hvd.adapter.model import model_of
from gossip_hvd.advice import either
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.gathering import FIRST
from gossip_hvd.auto.sampling.hyperparameters import STATE_STEPS, Reading
from gossip_hvd.auto.sampling.sampler import Values

PERIOD = 32
"""Reductions between two full reports."""

HISTORY = 256
"""How many of its own steps a rank remembers, and how many reports of ranks that are ahead."""

VALUES = 40
"""The most values in a full report."""

SLACK = 8
"""Steps by which a schedule may lag, beyond those that a loss scaler is known to have skipped."""

SETTLED = 24
"""Reductions after a skipped step by which ``method="auto"`` has ended its gossip, if it does."""


@dataclass
class Record:
    """One step of one rank.

    Attributes:
        count: of reductions.
        steps: of the optimizer.
        age: steps since the learning rates have changed.
        lags: whether its schedule may be behind that of other ranks for a good reason.
        has_final_counts: False if ``method="auto"`` deals with its skipped steps, or may do so.
        rates: see ``Reading``.
        values: see ``Details``; empty except in a full report.
    """

    count: int
    steps: int
    age: int
    lags: bool
    has_final_counts: bool
    rates: dict[str, float]
    values: dict[str, float]


class Hyperparameters(Check):
    """Compares the steps of one optimizer with those of some other ranks."""

    topic, reads = "hyperparameters", Values.HYPERPARAMETERS
    _found = False

    def start(self) -> bool:
        """Ranks with equal weights need no such check, since ``replicas`` sees the effect."""
        self._restart(lags=False)
        model = model_of(self.sampler)
        never_gossips = self.sampler.chooses_method and not (model and model.traits.has_local_steps)
        may_differ = self.sampler.is_sharded or (self.sampler.gossips and not never_gossips)
        return super().start() and may_differ

    def on_join(self) -> None:  # noqa: D102
        self._restart(lags=True)

    def _restart(self, *, lags: bool) -> None:
        self._own: deque[Record] = deque(maxlen=HISTORY)
        self._ahead: deque[tuple[int, Record]] = deque(maxlen=HISTORY)
        self._steps, self._next_full, self._lags = 0, 0, lags
        self._last_skip, self._has_gossiped, self._has_returned = -SETTLED, False, False

    def on_step(self, reading: Reading | None) -> None:
        """Record the first step after this reduction, and report it if that is due."""
        if (count := self.sampler.count) < FIRST or reading is None or is_broadcast_announced():
            return
        self._steps += 1
        last = self._own[-1] if self._own else None
        if last is not None and last.count == count:
            return
        age = last.age + 1 if last is not None and last.rates == reading.rates else 0
        full, values = count >= self._next_full, {}
        if full:
            stride = min(PERIOD, 1 << (count.bit_length() - 1))
            self._next_full = (count // stride + 1) * stride
            details = reading.details()
            values = dict(list(details.values.items())[:VALUES])
            self._lags = self._lags or (details.scaled and not self.sampler.chooses_method)
        self._note_skips(count, last)
        is_settled = count - self._last_skip >= SETTLED and not self._has_returned
        is_final = is_settled or not self.sampler.chooses_method
        record = Record(count, self._steps, age, self._lags, is_final, reading.rates, values)
        self._own.append(record)
        if full or (last is not None and last.age and not age):
            rank = self.sampler.session.world.rank  # In a binary tree no rank gets many reports.
            neighbours = [2 * rank + 1, 2 * rank + 2, *([(rank - 1) // 2] if rank else [])]
            self.send(neighbours, record=asdict(record))
        for _ in range(len(self._ahead)):
            self._compare(*self._ahead.popleft())

    def _note_skips(self, count: int, last: Record | None) -> None:
        if last is not None and count > last.count + 1:
            self._last_skip = count
        self._has_returned = self._has_gossiped and self.sampler.all_reduces
        self._has_gossiped |= not self.sampler.all_reduces

    def on_message(self, sender: int, message: Mapping[str, Any]) -> None:  # noqa: D102
        self._compare(sender, Record(**message["record"]))

    def _compare(self, sender: int, theirs: Record) -> None:
        if self._found:
            return
        if not self._own or theirs.count > self._own[-1].count:
            self._ahead.append((sender, theirs))
            return
        mine = next((one for one in reversed(self._own) if one.count == theirs.count), None)
        if mine is not None and (found := difference(mine, theirs)):
            self._found = True
            self._warn_of(sender, *found, mine.count)

    def _warn_of(self, other: int, what: str, mine: str, theirs: str, count: int) -> None:
        (a, first), (b, second) = sorted({self.sampler.rank: mine, other: theirs}.items())
        mean = either(
            horovod="hvd.allreduce(value), or in Keras MetricAverageCallback before the other "
            "callbacks",
            attach='ddp.all_reduce(value, op="mean")',
        )
        self.warn(
            f"ranks differ in {what}: rank {a} has {first} and rank {b} has {second}, after "
            f"{count} gradient reductions. Check first that all were started with the same "
            "settings. If so, they have decided differently: under gossip each node has its own "
            "weights, gradients and losses, so decisions that are equal on all ranks with Horovod "
            "(ReduceLROnPlateau, early stopping, skipping a step) can differ. Run schedulers on "
            f"every rank, and give them a value that is averaged over all ranks: {mean}. After a "
            "resume, broadcast the optimizer's state.",
        )


def difference(a: Record, b: Record) -> tuple[str, str, str] | None:
    """What differs between two records of the same reduction, with both values; or None."""
    pairs = [(name, a.rates[name], b.rates[name]) for name in a.rates if name in b.rates]
    values = [(name, a.values[name], b.values[name]) for name in a.values if name in b.values]
    if not (a.lags or b.lags):
        are_final = a.has_final_counts and b.has_final_counts
        pairs += [one for one in values if are_final or one[0] != STATE_STEPS]
        pairs += [("the number of optimizer steps", a.steps, b.steps)] if are_final else []
    else:
        # A scheduler may count only the steps that were taken; then it changes a rate later.
        counts = [(a.steps, b.steps), *((x, y) for name, x, y in values if name == STATE_STEPS)]
        if min(a.age, b.age) <= max(abs(x - y) for x, y in counts) + SLACK:
            return None
    for name, x, y in pairs:
        whole = isinstance(x, int) and isinstance(y, int)
        # Processors and libraries round the functions of a schedule differently.
        if x != y and (whole or abs(x - y) > 1e-5 * max(abs(x), abs(y))):
            return name, *(f"{v}" if whole else f"{v:.6g}" for v in (x, y))  # type: ignore[return-value]
    return None

"""Finds nodes that step with different hyperparameters, or have taken different numbers of steps.

Their weights differ anyway, so ``replicas`` cannot see it.
A rank reports to its neighbours after reductions 2, 4, 8, 16, 32, 64, 96, …, and whenever a
constant learning rate changes. It compares their reports with its own record of the same step.
"""

from __future__ import annotations

import functools
import inspect
import math
import numbers
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

PERIOD = 32
"""Reductions between two full reports."""

HISTORY = 256
"""How many of its own steps a rank remembers, and how many reports of ranks that are ahead."""

GROUPS, VALUES = 4, 40
"""The most learning rates that are read in every step, and the most values in a full report."""

SLACK = 8
"""Steps by which a schedule may lag, beyond those that a loss scaler is known to have skipped."""

STATE_STEPS = "the step count in the optimizer's state"


class Details(NamedTuple):
    """What is read for a full report.

    Attributes:
        values: hyperparameters by their names in a warning; also ``STATE_STEPS``.
        scaled: whether a loss scaler decides which steps are taken.
    """

    values: Mapping[str, float]
    scaled: bool


class Reading(NamedTuple):
    """An optimizer in one step.

    Attributes:
        rates: at most ``GROUPS`` learning rates, by their names in a warning.
        details: reads the rest; it is seldom called.
    """

    rates: dict[str, float]
    details: Callable[[], Details]


@dataclass
class Record:
    """One step of one rank.

    Attributes:
        count: of reductions.
        steps: of the optimizer.
        age: steps since the learning rates have changed.
        lags: whether its schedule may be behind that of other ranks for a good reason.
        rates: see ``Reading``.
        values: see ``Details``; empty except in a full report.
    """

    count: int
    steps: int
    age: int
    lags: bool
    rates: dict[str, float]
    values: dict[str, float]


class Hyperparameters:
    """Compares the steps of one optimizer with those of some other ranks.

    Args:
        send: sends a report to these ranks.
        differs: is told once: the other rank, what differs, this rank's value, theirs, and when.
    """

    def __init__(
        self,
        send: Callable[[dict[str, Any]], None],
        differs: Callable[[int, str, object, object, int], None],
    ) -> None:
        self._send, self._differs = send, differs
        self._found = False
        self.restart(lags=False)

    def restart(self, *, lags: bool = True) -> None:
        """Count from 0 again."""
        self._own: deque[Record] = deque(maxlen=HISTORY)
        self._ahead: deque[tuple[int, Record]] = deque(maxlen=HISTORY)
        self._steps, self._next_full, self._lags = 0, 0, lags

    def stepping(self, count: int, reading: Reading) -> None:
        """Record the first step after this reduction, and report it if that is due."""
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
            self._lags = self._lags or details.scaled
        record = Record(count, self._steps, age, self._lags, reading.rates, values)
        self._own.append(record)
        if full or (last is not None and last.age and not age):
            self._send({"record": asdict(record)})
        for _ in range(len(self._ahead)):
            self._compare(*self._ahead.popleft())

    def hear(self, sender: int, message: Mapping[str, Any]) -> None:
        """Another rank has reported a step."""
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
            self._differs(sender, *found, mine.count)


def difference(a: Record, b: Record) -> tuple[str, str, str] | None:
    """What differs between two records of the same reduction, with both values; or None."""
    pairs = [(name, a.rates[name], b.rates[name]) for name in a.rates if name in b.rates]
    values = [(name, a.values[name], b.values[name]) for name in a.values if name in b.values]
    if not (a.lags or b.lags):
        pairs += [*values, ("the number of optimizer steps", a.steps, b.steps)]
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


def chosen_by_the_user(kind: type, settings: Mapping[str, Any]) -> dict[str, float]:
    """The numbers among an optimizer's settings that are arguments of its class.

    The others are its state, such as Prodigy's estimate of the step size, and may differ.
    """
    found = {}
    for name in _arguments(kind):
        value = settings.get(name)
        several = isinstance(value, list | tuple)
        for i, one in enumerate(value[:3] if several else [value]):  # type: ignore[index]
            if not isinstance(one, bool) and isinstance(one, numbers.Real) and math.isfinite(one):
                found[f"{name}[{i}]" if several else name] = float(one)
    return found


@functools.lru_cache(maxsize=32)
def _arguments(kind: type) -> tuple[str, ...]:
    makers = (vars(base).get("__init__") for base in kind.__mro__)
    signatures = (inspect.signature(one) for one in makers if inspect.isfunction(one))
    return tuple(dict.fromkeys(name for one in signatures for name in one.parameters))

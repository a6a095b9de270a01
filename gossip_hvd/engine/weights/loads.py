"""Notices that the program has loaded or pruned weights, where a round depends on earlier ones.

A delayed round holds differences of the weights before the load, and quantization takes its step
sizes from such differences. After a loss spike both are as large as the spike, and would spoil the
good weights that the program goes back to. No framework reports every load, so a sample of each
tensor is compared with what the library has left. A change counts as a load in three cases:

- It undoes a divergence: the weights return to where they were when they moved far less.
- It restores exactly the weights of an earlier step.
- It moves the weights by more than a few steps. An edit such as Lookahead's may do that too, so
  this counts only for an *eager* detector.

The last two count only if the program did not edit the weights before the previous step too. Such a
loop constrains them, or takes its step before the weights are sampled, as Keras mostly does.

``edits.py`` answers another question: whether a method's outer step may take a change for progress.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Literal, NamedTuple

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.weights.edits import DECAY, HISTORY, STEPS
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import WEIGHTS

Finding = Literal["load", "pruning"]

KEPT = 1024
"""Earlier weights are remembered by about so many values of the sample."""

SPIKE, NEARER = 8, 4
"""A divergence is undone by a move of ``SPIKE`` times the steps before it, which ends ``NEARER``
times as near to the weights of that time as to the last ones."""

LEVELS = 12
"""For each power of two below 2¹², the last two checks whose number it divides are kept."""

CHANCE_ZEROS = 2
"""So many sampled weights may become zero in an optimizer's step, as happens in 16 bits."""


def depends_on_earlier_weights(method: Method, *, delayed: bool, quantized: bool) -> bool:
    """Return whether weights from before a load would affect the rounds after it."""
    return (delayed or quantized) and WEIGHTS in method.needs.gossiped


class Seen(NamedTuple):
    """The weights at one check.

    Attributes:
        weights: ``KEPT`` values of them.
        move: how far they had recently moved from one check to the next, since the last load.
    """

    weights: Array
    move: float


class LoadDetector:
    """Follows the sampled weights of one node; a sample is 1-D.

    Args:
        eager: whether large moves and pruning count too. They do with integer formats and under
            ``"auto"``. Other jobs keep their values, unless they go back to earlier weights.
    """

    def __init__(self, *, eager: bool) -> None:
        self._eager = eager
        self._left: list[Array] = []
        self._earlier = [deque[Seen](maxlen=2) for _ in range(LEVELS)]
        self._hashes: dict[int, None] = {}
        self._checks, self._recent_edit = 0, 0.0
        self._was_untouched = self._was_pruned = False

    def note_weights(self, now: Array, *, or_back: bool = False) -> None:
        """Note the weights after a step or a round; ``or_back`` if the old ones may be put back."""
        self._left = [*self._left[-1:], now] if or_back else [now]

    def note_replaced(self) -> None:
        """Let the next check find nothing, since the load is known already."""
        self._left = []

    def check(self, now: Array) -> Finding | None:
        """Return what the program has done to the weights since they were noted."""
        found: Finding | None = None
        kept, edit = _thinned(now), 0.0
        if any(now.tobytes() == left.tobytes() for left in self._left):
            self._was_untouched, self._was_pruned = True, False
        elif self._left:
            last = _thinned(self._left[-1])
            edit = _distance(kept, last)
            new_zeros = np.count_nonzero((now == 0) & (self._left[-1] != 0))
            is_pruned = bool(new_zeros > (0 if self._was_untouched else CHANCE_ZEROS))
            if self._undoes_divergence(kept, edit) or self._is_sudden_load(kept, last, edit):
                found = "load"
            elif self._eager and is_pruned and not self._was_pruned:  # Else the loop has a mask.
                found = "pruning"
            self._was_untouched, self._was_pruned = False, is_pruned
        self._recent_edit = max(DECAY * self._recent_edit, edit if math.isfinite(edit) else 0)
        self._remember(kept, begins=found == "load" or not self._left)
        self._left = [now]
        return found

    def _undoes_divergence(self, now: Array, edit: float) -> bool:
        calm = [seen for level in self._earlier for seen in level if 0 < SPIKE * seen.move < edit]
        return any(NEARER * _distance(now, seen.weights) < edit for seen in calm)

    def _is_sudden_load(self, now: Array, last: Array, edit: float) -> bool:
        if not (self._was_untouched and edit):
            return False
        before = self._earlier[0][-1]
        step = max(before.move, self._recent_edit, _distance(last, before.weights))
        # A constraint changes few of the weights that training moves, and a mask only clears some.
        changed = np.count_nonzero((now != last) & (now != 0))
        changes_most = 2 * changed >= np.count_nonzero(last != before.weights)
        is_large = bool(changes_most and edit > STEPS * step > 0)
        return hash(now.tobytes()) in self._hashes or (self._eager and is_large)

    def _remember(self, now: Array, *, begins: bool) -> None:
        moves = []
        if self._checks and not begins:
            before = self._earlier[0][-1]
            moves = [DECAY * before.move, _distance(now, before.weights)]
        seen = Seen(now, max(filter(math.isfinite, moves), default=0.0))
        for power, level in enumerate(self._earlier):
            if self._checks % (1 << power):
                break
            level.append(seen)
        self._checks += 1
        self._hashes[hash(now.tobytes())] = None
        if len(self._hashes) > HISTORY:  # The older half goes.
            self._hashes = dict.fromkeys([*self._hashes][HISTORY // 2 :])


def _thinned(sample: Array) -> Array:
    return sample[:: max(1, sample.size // KEPT)].astype(np.float64)


def _distance(one: Array, other: Array) -> float:
    """Return the Euclidean distance; equal infinities do not differ, and a NaN is far from all."""
    difference = np.subtract(one, other, out=np.zeros_like(one), where=one != other)
    found = math.sqrt(np.square(difference).sum())
    return math.inf if math.isnan(found) else found

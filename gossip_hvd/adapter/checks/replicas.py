"""Checks two invariants of the weights, whatever may have broken them.

    replicas are equal when they first meet
    ranks that average their gradients keep equal weights

A rank reduces a sample of its weights to a *sketch*, a few random projections that preserve
distances, and sends it to its parent in a tree. The parent compares it with its own of that step.
"""

from __future__ import annotations

import base64
import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from gossip_hvd.adapter.checks.sampling import Floats, Sample
from gossip_hvd.advice import either

GROUPS, PROJECTIONS = 20, 8
"""Consecutive tensors form at most so many groups, of so many numbers each: 1.7 kB as text."""

ROUNDING = 1e-6
"""The relative difference that unlike processors may cause in a step; it grows as a random walk."""

UNRELATED = 0.7
"""Independent random weights are √2 times their norm apart, and trained replicas far less."""

START = 0
"""In place of a count of reductions: the weights before the first step. Weights that begin to train
later have the negative count."""

KEPT = 64
"""How many sketches wait for their counterparts: of this rank, and of others that are ahead."""


class Sketch(NamedTuple):
    """Projections of a sample of the weights.

    Attributes:
        names: of the tensors in each group, in words; empty if it is another rank's.
        values: a row for each group.
    """

    names: Sequence[str]
    values: Floats

    @classmethod
    def of(cls, sample: Sample) -> Sketch:
        """Values that are not finite count as zero."""
        values = np.nan_to_num(sample.values, posinf=0.0, neginf=0.0)
        signs = np.random.default_rng(0).choice([-1.0, 1.0], (PROJECTIONS, *values.shape))
        rows = np.einsum("ptv,tv->tp", signs, values)
        groups = np.array_split(np.arange(len(rows)), min(GROUPS, len(rows)))
        ends = [dict.fromkeys(repr(sample.names[i]) for i in group[[0, -1]]) for group in groups]
        return cls([*map(" to ".join, ends)], np.stack([rows[group].sum(0) for group in groups]))

    @classmethod
    def decoded(cls, text: str) -> Sketch:
        """The inverse of ``encoded``, without the names."""
        return cls((), np.frombuffer(base64.b64decode(text), "<f8").reshape(-1, PROJECTIONS))

    def encoded(self) -> str:
        """Its values as text."""
        return base64.b64encode(self.values.astype("<f8").tobytes()).decode()

    def differs_in(self, other: Sketch, tolerance: float = ROUNDING) -> str:
        """The first group whose relative distance is above the tolerance; empty if none is."""
        if self.values.shape != other.values.shape:
            return ""
        found = np.flatnonzero(_distance(self.values, other.values, axis=1) > tolerance)
        return self.names[found[0]] if found.size else ""

    def is_unrelated_to(self, other: Sketch) -> bool:
        """Whether the two models, as wholes, are as far apart as two random ones."""
        alike = self.values.shape == other.values.shape
        return alike and bool(_distance(self.values, other.values, axis=None) > UNRELATED)


def _distance(a: Floats, b: Floats, axis: int | None) -> Floats:
    with np.errstate(all="ignore"):
        norms = np.maximum(np.linalg.norm(a, axis=axis), np.linalg.norm(b, axis=axis))
        found: Floats = np.linalg.norm(a - b, axis=axis) / norms
    return found


class Replicas:
    """Compares this rank's sketches with those of its children.

    Args:
        differ: is told the other rank, the tensors, and the count of reductions or ``START``.

    Attributes:
        trained: whether replicas were apart at the start since another optimizer has trained them.
    """

    def __init__(self, differ: Callable[[int, str, int], None]) -> None:
        self._differ, self.trained = differ, False
        self._own: dict[int, Sketch] = {}
        self._ahead: deque[tuple[int, int, Sketch]] = deque(maxlen=KEPT)

    def restart(self) -> None:
        """Count from 0 again."""
        self._own.clear()
        self._ahead.clear()

    def record(self, count: int, sketch: Sketch) -> None:
        """These are this rank's weights at a reduction."""
        self._own[count] = sketch
        if len(self._own) > KEPT:
            del self._own[next(iter(self._own))]
        for _ in range(len(self._ahead)):
            self._compare(*self._ahead.popleft())

    def hear(self, sender: int, message: Mapping[str, Any]) -> None:
        """A child has sent a sketch."""
        self._compare(sender, message["count"], Sketch.decoded(message["sketch"]))

    def _compare(self, sender: int, count: int, theirs: Sketch) -> None:
        if (mine := self._own.get(count)) is None:
            self._ahead.append((sender, count, theirs))
        elif count <= START and (count or self.trained) and not mine.is_unrelated_to(theirs):
            return
        elif where := mine.differs_in(theirs, tolerance_after(max(0, count))):
            self._differ(sender, where, count)


def tolerance_after(reductions: int) -> float:
    """The relative distance that rounding explains."""
    return ROUNDING * math.sqrt(1 + reductions)


def began_apart(first: int, second: int, where: str) -> str:
    """The warning for replicas that were different at their first step."""
    broadcast = either(
        horovod="hvd.broadcast_parameters(model.state_dict(), root_rank=0), or in Keras "
        "BroadcastGlobalVariablesCallback(0)",
        attach="ddp.broadcast(tensor) for each tensor of model.state_dict()",
    )
    return (
        f"ranks {first} and {second} began training with different weights ({where}), and gossip "
        "mixes them: the mean of two random initializations is too small, and learns worse. "
        "Broadcast before their first step, as DDP's constructor does: "
        f"{broadcast}. If each node resumes a replica of its own, load "
        "optimizer.gossip's state too, or call its begin_at."
    )


def drifted(first: int, second: int, where: str, count: int) -> str:
    """The warning for ranks that step with the same gradients and have different weights."""
    mean = either(horovod="hvd.allreduce(loss)", attach='ddp.all_reduce(loss, op="mean")')
    return (
        f"ranks {first} and {second} average their gradients, and still have different weights "
        f"({where}) after {count} gradient reductions. Likely causes: the weights or the "
        "optimizer's state were not broadcast at the start, after a resume or after join; a "
        "learning rate or another hyperparameter differs, as when a scheduler runs on one rank or "
        f"follows a rank's own loss (give it {mean}); a rank skips steps; a hook or a "
        "layer updates weights outside optimizer.step(), from its rank's own gradient or batch; "
        "gradients or the optimizer use a rank's own random numbers."
    )

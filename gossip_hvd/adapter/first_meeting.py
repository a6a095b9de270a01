"""Lets a broadcast after the first step start all ranks from the root's own weights.

Horovod's manual for TensorFlow broadcasts after the first step, which creates the variables. By
then gossip has mixed different random initializations, whose mean is too small. No rank can know
that in time without waiting. So rank 0 keeps the change D that rounds have made in the first step,
and if the broadcast shows that the replicas began apart, it takes them back: x ← x − D.

More updates may precede the broadcast. D then goes on to grow: until an announced broadcast comes,
or for a few updates if it is as large as only different initializations make it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import NamedTuple

import numpy as np

from gossip_hvd.auto.sampling.samples import Floats
from gossip_hvd.auto.sampling.sketch import Sketch
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.engine.engine import Engine
from gossip_hvd.job.agreement import Gatherer, gather_values
from gossip_hvd.methods.plan import WEIGHTS

REDUCTIONS = 256
"""The most that a first step may have. Unlike steps, all ranks count them alike."""

UNANNOUNCED = 8
"""The most reductions over which D grows if no broadcast is announced."""

LARGE = 0.1
"""The norm of D, relative to that of the weights, from which the replicas have begun apart."""

COMPARED = 4096
"""Values of a tensor that show whether the program has loaded it since."""


_announced_root: int | None = None


def announce_broadcast(root: int | None) -> None:
    """Say that this rank's weights will replace all others after some steps; None withdraws it."""
    global _announced_root
    _announced_root = root


def is_broadcast_announced() -> bool:
    """Return whether ranks may still differ, because their broadcast is yet to come."""
    return _announced_root is not None


class Change(NamedTuple):
    """What rounds have done to one tensor.

    Attributes:
        whole: D.
        mixed: a sample of the tensor after them.
    """

    whole: Array
    mixed: Floats

    def is_in(self, now: Array) -> bool | None:
        """Whether the tensor still contains D; None if it has moved too far to tell.

        The part u of D that is orthogonal to the former weights came from other nodes. A step is
        independent of u, and so keeps it; loaded weights lack it.
        """
        change, moved = _sample(self.whole), _sample(now) - self.mixed
        if 4 * (moved @ moved) <= change @ change:
            return True
        former = self.mixed - change
        u = change - former * (change @ former) / (former @ former or 1.0)
        if 64 * (moved @ moved) > u.size * (u @ u):  # less than four standard deviations
            return None
        return bool(2 * abs(moved @ u) < u @ u)


class FirstMeeting:
    """The rounds of one model's first step on this rank.

    Args:
        keeps: whether this rank is to keep D, which takes the memory of the weights for one step.
            The root of an announced broadcast keeps it instead.
        steps_later: whether the update follows the round, as with a gradient tape.

    Attributes:
        start: the weights before the first step; None before it, and once nothing is left to check.
    """

    def __init__(self, *, keeps: bool, steps_later: bool = False) -> None:
        self.start: Sketch | None = None
        self._steps_later, self._stepped = steps_later, False
        self._keeps = keeps
        self._changes: dict[int, Change] | None = {}

    def mixing(self, engine: Engine, *, of_step: bool) -> AbstractContextManager[None]:
        """Around whatever merges into the program's weights, within a step or between two."""
        if self._changes is None:
            return nullcontext()
        mixes_weights = WEIGHTS in engine.method.writes
        if is_broadcast_announced():
            keeps = engine.rank == _announced_root
        else:
            is_first_step = not (of_step and self._stepped)
            keeps = self._keeps and mixes_weights and (is_first_step or self._began_apart(engine))
        if not keeps:
            self.forget()
        elif mixes_weights and self.start is not None:
            return self._noting(engine, self._changes)
        return nullcontext()

    def _began_apart(self, engine: Engine) -> bool:
        """Return whether D is large, and a broadcast may still follow without an announcement."""
        if not self._changes or self.start is None or engine.reductions > UNANNOUNCED:
            return False
        changes = self._changes.values()
        with np.errstate(all="ignore"):
            change = sum(one.whole.size * np.mean(_sample(one.whole) ** 2) for one in changes)
            weights = sum(one.whole.size * np.mean(one.mixed**2) for one in changes)
        return bool(change > LARGE**2 * weights)

    def stepped(self) -> None:
        """A step is over, with its rounds."""
        self._stepped = True

    def forget(self) -> None:
        """Nothing will be taken back."""
        self._changes = None

    @contextmanager
    def _noting(self, engine: Engine, changes: dict[int, Change]) -> Iterator[None]:
        before = dict(_weights(engine))
        yield
        with np.errstate(all="ignore"):
            for i, now in _weights(engine):
                change = np.subtract(now, before[i], out=before[i])
                if change.any():
                    change += changes[i].whole if i in changes else 0
                    changes[i] = Change(change, _sample(now))

    def before_broadcast(self, engine: Engine, ranks: Gatherer, root: int, what: str) -> bool:
        """Take the first rounds back if needed and possible, and say so; all ranks must call."""
        changes, self._changes = self._changes, None
        if not engine.reductions or (engine.reductions > REDUCTIONS and _announced_root is None):
            return False
        found: dict[int, bool | None] = {}
        if changes and ranks.rank == root:
            with np.errstate(all="ignore"):
                found = {i: changes[i].is_in(now) for i, now in _weights(engine) if i in changes}
        # Without an update after the round, only a load moves a tensor far.
        sure = not (self._steps_later and None in found.values())
        mine = self.start.encoded() if self.start else "", changes is not None, sure
        every = gather_values(ranks, mine, what)
        starts = [Sketch.decoded(text) for text, _, _ in every if text]
        if not (every[root][1] and self.start and any(map(self.start.differs_in, starts))):
            return False
        if changes and any(found.values()):
            _take_back(engine, {i: changes[i].whole for i in found if found[i]})
        if every[root][2]:  # Otherwise the checks name the different starts.
            self.start = None
        return True


def _take_back(engine: Engine, changes: dict[int, Array]) -> None:
    offsets, memory = engine.layout.offsets, engine.memory
    for i, now in _weights(engine):
        if i in changes:
            values = (now - changes[i]).view(np.uint8)
            memory.write(WEIGHTS, offsets[i], offsets[i] + values.size, values)
    memory.save([WEIGHTS])


def _weights(engine: Engine) -> Iterator[tuple[int, Array]]:
    """A copy of each field that is not empty, with its index."""
    layout, memory = engine.layout, engine.memory
    memory.load([WEIGHTS])
    for i, (field, start) in enumerate(zip(layout.fields, layout.offsets, strict=True)):
        if field.size:
            data = np.empty(field.nbytes, np.uint8)
            memory.read(WEIGHTS, start, start + field.nbytes, data)
            yield i, data.view(dtype_of(field.dtype))


def _sample(values: Array) -> Floats:
    return values[:: max(1, values.size // COMPARED) | 1].astype(np.float64)

"""The factor for this rank's gradients when ranks have batches of different sizes.

It is applied before any average. ``shares.py`` computes the sizes, and ``adapter/speeds.py`` says
how all ranks change them at the same batch.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable
from typing import Protocol

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.reports import Reports

LOADER = "BalancedDataLoader"


class Hooked(Protocol):
    """Multiplies gradients while backward computes them."""

    def hook_new(self) -> None:
        """Add the hooks that are missing."""


class SampleWeight:
    """What every optimizer of this rank multiplies its own gradients by, before any averaging.

    Attributes:
        declared: by ``weigh_by_samples``; it holds outside the loops over balanced loaders.
        user: what the program has called so that the weight may be other than 1; else empty.
        in_graph: whether a traced graph has the declared weight as a constant.
        hooked: those that must hear when it is first used.
        synchronize: called when a backward pass has ended, before any wait.
    """

    def __init__(self) -> None:
        self.declared, self.user, self.in_graph = 1.0, "", False
        self.hooked: weakref.WeakSet[Hooked] = weakref.WeakSet()
        self.synchronize: Callable[[], None] = lambda: None
        self._weights: dict[object, float] = {}  # of each loop's current batch; the newest last
        self._taken: Counter[object] = Counter()  # batches of each loop since the last backward

    @property
    def value(self) -> float:
        """The factor for gradients that are computed now."""
        return next(reversed(self._weights.values()), self.declared)

    def constant(self, *, traced: bool) -> float:
        """The factor for a framework that does not say which batch a gradient belongs to."""
        if self.user == LOADER:
            raise ConfigError(
                f"{LOADER} cannot weigh the gradients of Keras or TensorFlow. Give each rank a "
                "batch size of its own, and call hvd.weigh_by_samples(batch_size)."
            )
        self.in_graph |= traced
        return self.declared

    def use(self, user: str) -> None:
        """From now on it may be other than 1."""
        self.user = LOADER if self.user == LOADER else user
        for one in list(self.hooked):
            one.hook_new()

    def begin_batch(self, loop: object, weight: float) -> None:
        """The program has taken a batch of this weight in a loop over a loader."""
        self._weights.pop(loop, None)
        self._weights[loop] = weight
        self._taken[loop] += 1

    def end_loop(self, loop: object) -> bool:
        """The loop is over; returns whether its last batch has had a backward pass."""
        self._weights.pop(loop, None)
        return not self._taken.pop(loop, 0)

    def backward_ended(self, reports: Reports | None) -> None:
        """A backward pass has used the weight."""
        if reports is not None and self.user and (taken := self._taken.total()) > 1:
            reports.warn(
                LOADER,
                f"{taken} batches of a {LOADER} were taken before one backward pass, which has the "
                "weight of the last. That is wrong for the others, if you train on them: take one "
                "batch at a time, and let num_workers prefetch.",
            )
        self._taken.clear()
        self.synchronize()

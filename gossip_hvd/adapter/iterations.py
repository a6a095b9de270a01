"""After SIGTERM: stops a program that marks no iterations, before a forward pass.

It is the first forward pass after the step that ends an iteration, so schedulers, counters and a
loss scaler are up to date. Of several optimizers, the one that was the last to make its first step
ends an iteration. A loss scaler may skip a step on one node only, so the ranks decide together.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable
from typing import Protocol

import numpy as np

from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.registry import run_all_pending, running
from gossip_hvd.failures.children import in_child
from gossip_hvd.failures.waits import waiting
from gossip_hvd.job.context import Session

STOP = "gossip_hvd.terminate"
"""In place of an optimizer's key: tells ranks in ``join`` to save and exit."""

IN_USE = 256
"""Reductions of other optimizers after which one without any counts as no longer in use."""

IDLE = 16
"""Steps of one optimizer after which others are no longer waited for."""

POLL = 1e-3
"""Seconds between two checks of a rank that waits for the others before a forward pass."""


class Forwards(Protocol):
    """Reports the forward passes of a framework; made only once a job is to stop."""

    def mark(self) -> None:
        """A reduction or a step is over."""

    def rewind(self) -> None:
        """Take back, as far as possible, what the program has done since ``mark``."""

    def close(self) -> None:
        """Report no more."""


Watch = Callable[[Callable[[], None]], Forwards]
"""Takes the function to call before every forward pass."""


def reduced(model: Model, watch: Watch) -> None:
    """The gradients of a model were reduced; all ranks count this alike."""
    current = model.session
    current.terminator.count(model.number)
    if current.terminator.searching:
        if STOP not in current.closers:
            current.closers[STOP] = _Search(current)
        search = current.closers[STOP]
        assert isinstance(search, _Search)
        search.reduced(watch)


def stepped(model: Model) -> None:
    """Its optimizer has stepped, and the round follows."""
    terminator = model.session.terminator
    if terminator.callbacks:
        terminator.order.setdefault(model.number, len(terminator.order))
    if (search := _search(model.session)) is not None:
        terminator.announce_step(model.number)
        search.stepped(model.number)


def before_forward(current: Session) -> None:
    """A forward pass is about to begin that no ``Watch`` sees in time, as that of a closure."""
    if (search := _search(current)) is not None:
        search.before_forward()


def _search(current: Session) -> _Search | None:
    search = current.closers.get(STOP)
    return search if isinstance(search, _Search) and current.terminator.searching else None


class _Search:
    """Follows the program from the agreed reduction to the end of an iteration; a call ends it."""

    def __init__(self, current: Session) -> None:
        self._session, self._watches = current, dict[Watch, Forwards]()
        self._steps: Counter[int] = Counter()  # by model, since the search began
        self._stepped: set[int] | None = None  # since the last reduction; None after a forward
        current.terminator.stop = self._stop

    def __call__(self) -> None:
        self._session.terminator.stop = None
        while self._watches:
            self._watches.popitem()[1].close()

    def reduced(self, watch: Watch) -> None:
        if watch not in self._watches:
            self._watches[watch] = watch(self.before_forward)
        self._stepped = set()
        self._watches[watch].mark()

    def stepped(self, number: int) -> None:
        self._steps[number] += 1
        if self._stepped is not None:
            self._stepped.add(number)
        for forwards in self._watches.values():
            forwards.mark()

    def before_forward(self) -> None:
        """Ranks have the same reductions, but not the same steps: they decide once after each."""
        terminator, stepped = self._session.terminator, self._stepped
        if stepped is None or not terminator.searching or in_child():
            return
        terminator.has_forward, models = True, [one.model for one in running()]
        if any(model.adapter.step_is_over() is False for model in models):
            return
        self._stepped = None
        numbers = (model.number for model in models)
        used = [n for n in numbers if terminator.step - terminator.latest.get(n, 0) < IN_USE]
        last = max(used, key=lambda n: terminator.order.get(n, math.inf), default=None)
        ends = last in stepped or any(self._steps[n] >= IDLE for n in stepped)
        if self._on_any_rank(ends, models):
            for forwards in self._watches.values():
                forwards.rewind()
            terminator.before_forward = True
            self._stop(
                "before a forward pass, where the loop may have fetched its next batch and "
                "advanced its variable"
            )

    def _stop(self, where: str) -> None:
        run_all_pending()
        self._session.operations.step(STOP)
        self._session.terminator.leave(where)

    def _on_any_rank(self, mine: bool, models: list[Model]) -> bool:
        """Ask all ranks; meanwhile runs the rounds of steps that only others have made.

        Any other round must wait: this rank's step may still come, and the order changes results.
        """
        current, terminator = self._session, self._session.terminator
        handle = current.operations.submit("allgather", STOP, [np.array([mine], np.int64)], [(1,)])
        with waiting(current.waits_for(range(current.world.size), "end an iteration")) as wait:
            while not handle.done:
                for model in models:
                    model.engine.poll()
                    heard = terminator.steps_heard.get(model.number, -1)
                    if heard == terminator.latest.get(model.number):
                        model.run_overdue()
                wait.check()
                time.sleep(POLL)
        return bool(handle.wait()[0].any())

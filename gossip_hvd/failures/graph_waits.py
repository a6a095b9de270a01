"""Shows the watchdog the waits for Horovod's operations inside a graph of TensorFlow.

No Python runs while a graph waits, so the rank would count as busy for ever. The graph therefore
says when such an operation begins and ends, which costs one assignment each. The watchdog's thread
turns an operation that has not ended into an ordinary wait.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable
from contextlib import ExitStack
from types import FrameType
from typing import NamedTuple

from gossip_hvd.failures.collector import frame_of_thread
from gossip_hvd.failures.waits import Facts, waiting

LASTING = 0.25
"""Seconds after which an operation counts as a wait."""


class _Operation(NamedTuple):
    began: float
    facts: Callable[[], Facts]


class _Announced(NamedTuple):
    """An operation that the watchdog knows as a wait; ``call`` is the frame that runs its graph."""

    operation: _Operation
    call: FrameType
    wait: ExitStack


class GraphWaits:
    """The operations that graphs have begun and not ended."""

    def __init__(self) -> None:
        self._begun: dict[Hashable, _Operation] = {}
        self._announced: dict[Hashable, _Announced] = {}

    def begin(self, key: Hashable, facts: Callable[[], Facts]) -> None:
        """Note that a graph has begun an operation; it replaces an earlier one with this key."""
        self._begun[key] = _Operation(time.monotonic(), facts)

    def end(self, key: Hashable) -> None:
        """Note that the operation has ended, if it had begun."""
        self._begun.pop(key, None)

    def look(self, now: float) -> None:
        """Announce the operations that last, and withdraw those that are over."""
        main = threading.main_thread().ident or 0
        call = frame_of_thread(main) if self._begun else None
        for key, announced in [*self._announced.items()]:
            is_same = self._begun.get(key) is announced.operation
            if is_same and announced.call is call:
                continue
            self._announced.pop(key).wait.close()
            if is_same:  # The graph has raised an error, or has not come to the operation.
                self._begun.pop(key, None)
        for key, operation in [*self._begun.items()]:
            if key in self._announced or now - operation.began < LASTING:
                continue
            if call is None or not call.f_globals.get("__name__", "").startswith("tensorflow."):
                self._begun.pop(key, None)
            else:
                stack = ExitStack()
                stack.enter_context(waiting(operation.facts())).thread = main
                self._announced[key] = _Announced(operation, call, stack)

    def withdraw_all(self) -> None:
        """End all waits that ``look`` has announced, on the same thread."""
        while self._announced:
            self._announced.popitem()[1].wait.close()

"""Waits for the operations of one model's engine, one after the other.

An operation that was interrupted, by Ctrl-C for example, is continued before the next one. One that
has raised has left the replicas half mixed, so every later operation is refused.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import AbstractContextManager

from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.progress import Operation, Steps, drive
from gossip_hvd.errors import BrokenOffError
from gossip_hvd.failures.children import in_child
from gossip_hvd.failures.interrupts import put_off
from gossip_hvd.failures.waits import while_waiting
from gossip_hvd.observe.waits import with_waits_marked
from gossip_hvd.profiling import drive_in_ranges
from gossip_hvd.transport.recorder import Recorder


class OperationRunner:
    """Runs the operations of the model with this key, and marks them in its record.

    Attributes:
        is_waiting: whether a thread is waiting for an operation.
        error: what has ended an operation half-way.
        interrupted: the operation whose wait was interrupted.
        aside: the operation that ``run_aside`` has begun, until ``run`` has waited for it.
    """

    is_waiting = False
    error: BaseException | None = None
    interrupted: Operation | None = None
    aside: Operation | None = None

    def __init__(self, rank: int, key: str, record: Recorder) -> None:
        self._rank, self._key, self._record = rank, key, record

    @property
    def is_idle(self) -> bool:
        """Whether no operation has failed, and none is unfinished."""
        return self.error is None and not (self.interrupted or self.aside or in_child())

    def run(self, engine: Engine, steps: Steps) -> None:
        """Run an operation to its end, after an earlier one that is unfinished."""
        if self.error is not None:
            raise BrokenOffError(
                f"rank {self._rank}: a round of {self._key!r} failed before "
                f"({self.error}), and cannot be finished: replicas no longer fit together. "
                "Restore a checkpoint in a new job, or end this one."
            ) from self.error
        steps = engine.membership.guard(steps)
        if self._record.heard is not None:
            steps = with_waits_marked(steps, self._record)
        earlier = self.interrupted or self.aside
        self.interrupted = self.aside = None
        self._record.mark("enter")
        if earlier is not None:
            self.wait_for(earlier)
        self.wait_for(Operation(steps))
        self._record.mark("leave", number=engine.number)

    def call_if_idle(self, call: Callable[[], None]) -> None:
        """Do a part of a round that never waits; if not now, then when the round is due."""
        if self.is_idle:
            with put_off():
                try:
                    call()
                except BaseException as error:
                    self.fail(error)
                    raise

    def run_aside(self, steps: Steps) -> AbstractContextManager[None]:
        """Within it, every wait of this rank also polls this operation."""
        self.aside = Operation(steps)
        return while_waiting(self._poll_aside)

    def _poll_aside(self) -> None:
        if (operation := self.aside) is not None:
            self.aside = None  # The operation may wait itself, which calls this again.
            self.wait_for(operation, polls=1)
            self.aside = operation

    def wait_for(self, operation: Operation, polls: int | None = None) -> None:
        """Poll an operation until it ends, or at most ``polls`` times."""
        was_waiting, self.is_waiting = self.is_waiting, True
        try:
            drive_in_ranges(drive, itertools.islice(operation, polls))
        except BaseException as error:
            if operation.failed:
                self.fail(error)
            elif not operation.over:
                self.interrupted = operation
            raise
        finally:
            self.is_waiting = was_waiting

    def fail(self, error: BaseException) -> None:
        """Refuse all further operations because of this error."""
        self.error, self._record.broken = error, True

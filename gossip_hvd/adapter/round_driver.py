"""Waits for the operations of a model's engine, and remembers those that did not end.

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


class RoundDriver:
    """Runs the operations of one model, one at a time; ``record`` gets their events.

    Attributes:
        error: what has ended an operation half-way; None if nothing has.
        interrupted: the operation whose wait was interrupted, if any.
        aside: the operation that ``run_aside`` has begun, if ``run`` has not finished it yet.
        is_waiting: whether a thread is waiting for an operation.
    """

    def __init__(self, record: Recorder) -> None:
        self._record = record
        self.error: BaseException | None = None
        self.interrupted: Operation | None = None
        self.aside: Operation | None = None
        self.is_waiting = False

    @property
    def is_idle(self) -> bool:
        """Whether no operation has failed, and none is unfinished."""
        return self.error is None and not (self.interrupted or self.aside or in_child())

    def run(self, engine: Engine, steps: Steps, rank: int) -> None:
        """Run an operation to its end, after an earlier one that is unfinished.

        Raises:
            BrokenOffError: if an earlier operation has failed half-way; it names ``rank``.
        """
        if self.error is not None:
            raise BrokenOffError(
                f"rank {rank}: a round of {self._record.key!r} failed before "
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
        """Make a call of the engine that does not wait, unless an operation is unfinished."""
        if not self.is_idle:
            return  # The round is run, or refused, when it is due.
        with put_off():
            try:
                call()
            except BaseException as error:
                self.fail(error)
                raise

    def run_aside(self, steps: Steps) -> AbstractContextManager[None]:
        """Return a context in which every wait of this rank also polls this operation."""
        self.aside = Operation(steps)
        return while_waiting(self._poll_aside)

    def _poll_aside(self) -> None:
        operation = self.aside
        if operation is not None:
            self.aside = None  # The operation may wait itself, which calls this again.
            self.wait_for(operation, polls=1)
            self.aside = operation

    def wait_for(self, operation: Operation, polls: int | None = None) -> None:
        """Poll an operation until it ends, or at most ``polls`` times."""
        was_waiting = self.is_waiting
        self.is_waiting = True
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
        self.error = error
        self._record.broken = True

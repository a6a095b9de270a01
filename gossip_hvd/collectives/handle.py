"""The handle of one named operation, and the wait for its end."""

from __future__ import annotations

import threading
from collections.abc import Callable

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.collectives.request import Request, Response
from gossip_hvd.failures.waits import Facts, waiting

MARGIN = 5.0
"""Seconds that a wait may last longer than the coordinator's limit, whose error names the ranks."""

LOOK = 0.25
"""Seconds after which a waiting thread checks whether its wait must end."""


class Handle:
    """The handle of one operation.

    Args:
        request: what is asked for.
        rank: this rank.
        known_by: returns the ranks that know which ranks it waits for.
        work: called by ``wait``, which may do work for the operation itself; None to only wait.
        moved: returns a number that changes while data travel, of this or of earlier operations.

    Attributes:
        request: what was asked for.
        results: flat arrays, once it is done; the outputs, if they were given.
        response: of the coordinator, once it is done.
    """

    def __init__(
        self,
        request: Request,
        rank: int,
        known_by: Callable[[], tuple[int, ...]],
        work: Callable[[Handle], None] | None = None,
        moved: Callable[[], int] = int,
    ) -> None:
        self._moved = moved
        self.request, self._rank, self._known_by, self._work = request, rank, known_by, work
        self.results: list[Array] = []
        self.response: Response | None = None
        self._error: BaseException | None = None
        self._done = False
        self._ending = threading.Lock()  # Held until the end; an Event costs five times as much.
        self._ending.acquire()

    @property
    def done(self) -> bool:
        """Whether ``wait`` would return, or raise, at once."""
        return self._done

    def wait(self) -> list[Array]:
        """Wait for the results, and return them.

        Raises:
            OperationError: on every rank, if ranks asked for different things or some are missing.
            StallError: past the limit, if the coordinator has not answered.
        """
        if not self._done:
            with waiting(self, MARGIN) as wait:
                if self._work is not None:
                    self._work(self)
                while not self._done:
                    if self._ending.acquire(timeout=LOOK):
                        self._ending.release()  # Other threads may wait too.
                    else:
                        wait.check()
        if self._error is not None:
            raise self._error
        return self.results

    def facts(self) -> Facts:
        """Who waits for what."""
        text = f"rank {self._rank} waits for {self.request.kind} {self.request.name!r}"
        return Facts(text, known_by=self._known_by())

    def moved(self) -> int:
        """A number that changes with every progress."""
        return self._moved()

    def finish(self, response: Response, results: list[Array]) -> None:
        """Finish the operation and wake up all waiting threads."""
        self.response, self.results = response, results
        self._end()

    def fail(self, error: BaseException) -> None:
        """Fail the operation and wake up all waiting threads."""
        self._error = error
        self._end()

    def _end(self) -> None:
        self._done = True
        self._ending.release()

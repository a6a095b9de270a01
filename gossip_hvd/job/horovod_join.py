"""Runs Horovod's own ``join`` beside this library's, while a rank is out of data.

In scope ``"world"`` it gives zeros to every sum that Horovod carries out over all ranks: those of
gradients, of the script, and of modules that call Horovod themselves.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.failures.waits import waiting
from gossip_hvd.job.context import Session

LOOK = 0.25
"""Seconds after which a waiting thread checks whether its wait must end."""

_unfinished: set[HorovodJoin] = set()


def require_no_unfinished_join() -> None:
    """Raise ConfigError if Horovod was shut down during a ``join`` of this process.

    Horovod keeps its count of joined ranks, and after another start it would crash.
    """
    if _unfinished:
        raise ConfigError(
            "init cannot start Horovod again in this process, because the last job ended while "
            "this rank was in join(). Start the program again."
        )


class HorovodJoin:
    """The ``join`` of a Horovod that spans all ranks; in scope ``"node"`` it does nothing.

    Make it just before this library's ``join``.

    Args:
        current: the running session.
        join: calls it, and returns when all ranks have joined.
    """

    def __init__(self, current: Session, join: Callable[[], object]) -> None:
        self._session, self._join = current, join
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None
        if current.scope == "world":
            current.horovod_cache.ask_to_clear()

    def begin(self) -> None:
        """Join, without waiting.

        Other ranks can then complete a step without this one. So they must know already that it has
        joined, since its node still expects it to follow.
        """
        if self._session.scope == "world":
            _unfinished.add(self)
            self._thread = start_thread("join", self._run)

    def _run(self) -> None:
        try:
            self._session.horovod_cache.wait()
            self._join()
            _unfinished.discard(self)
        except Exception as error:  # The job may have ended, and then nobody waits.
            self._error = error

    def wait(self) -> None:
        """Wait until Horovod has seen that all ranks have joined."""
        with waiting(self._session.waits_for(range(self._session.world.size), "join")) as wait:
            while self._thread is not None and self._thread.is_alive():
                wait.check()
                self._thread.join(LOOK)
        if self._error is not None:
            raise self._error

"""Tells workers that ``multiprocessing`` starts without a fork whose workers they are.

A forked worker has a copy of the session. One of ``spawn`` or ``forkserver``, the default since
Python 3.14, has only what is pickled for it, among it the configuration of its parent process.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from multiprocessing import current_process
from typing import Any

from gossip_hvd.errors import ConfigError
from gossip_hvd.transport.mpi.implementations import launcher_rank

KEY = "gossip_hvd"


class _Numbers:
    """Is pickled as the rank's numbers of that moment; they change if nodes are lost."""

    def __init__(self, now: Callable[[], dict[str, int]]) -> None:
        self._now = now

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (self._now(),)


def hand_down(numbers: Callable[[], dict[str, int]]) -> None:
    """Give every worker that is started from now on the result of this function."""
    _configuration()[KEY] = _Numbers(numbers)


def inherited() -> dict[str, int]:
    """The numbers of the rank whose worker this is; empty in any other process."""
    found = _configuration().get(KEY)
    return found if isinstance(found, dict) else {}


def refuse_in_worker() -> None:
    """Raise in a worker, before it starts MPI under the name of its rank.

    Raises:
        ConfigError: says what to do.
    """
    if numbers := inherited():
        raise ConfigError(
            f"process {os.getpid()} is a worker of rank {numbers['rank']}: it cannot communicate "
            "with other ranks. Return its results to the rank, and communicate there."
        )
    if getattr(current_process(), "_inheriting", False) and launcher_rank() is not None:
        raise ConfigError(
            "a worker runs the script once more, as those of spawn and forkserver do (the default "
            'since Python 3.14). Put init() and the training under `if __name__ == "__main__":`.'
        )


def _configuration() -> dict[str, Any]:
    return getattr(current_process(), "_config", {})

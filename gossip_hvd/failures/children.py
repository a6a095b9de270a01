"""Switches off, in forked children of a rank, what this library has installed in the process.

A child of ``os.fork``, ``multiprocessing`` or a ``DataLoader`` inherits the rank's signal handlers,
excepthook and exit handlers, but none of its threads. It is no rank: it must end as any process
does, and must not use the rank's connections. The functions that are given to ``off_in_children``
undo what was installed. A signal that this library handles is blocked while the process is copied,
so that one which comes at once meets the child's own handlers.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

from gossip_hvd.errors import ConfigError

AGAIN = 0.01
"""Seconds after which an interrupt that came during a fork is raised again."""

_undo: list[Callable[[], None]] = []
_handled: list[Callable[[], set[int]]] = []
_mask = threading.local()
_rank: int | None = None
_rank_process = -1
_child = False
_forking: int | None = None
"""The thread in which a hook of ours runs; Python drops what a hook raises."""


def off_in_children(undo: Callable[[], None]) -> Callable[[], None]:
    """Decorator of a function of a module: call it in every forked child of a rank."""
    _undo.append(undo)
    return undo


def blocked_while_forking(handled: Callable[[], set[int]]) -> Callable[[], set[int]]:
    """Decorator of a function that gives the signals which this library handles now."""
    _handled.append(handled)
    return handled


def this_is_rank(rank: int) -> None:
    """From now on this process is a rank, and what it forks is a child of a rank."""
    global _rank, _rank_process
    _rank, _rank_process = rank, os.getpid()


def in_child() -> bool:
    """Whether this process is a forked child of a rank."""
    return _child


def refuse_in_child() -> None:
    """Raise in a forked child, before it uses the rank's connections.

    Raises:
        ConfigError: says whose child this is, and what to do.
    """
    if _child:
        raise ConfigError(
            f"process {os.getpid()} is a forked child of rank {_rank} (process {_rank_process}): "
            "a child cannot communicate with other ranks. Return its results to the rank, and "
            "communicate there."
        )


def delayed_by_fork(number: int) -> bool:
    """From a signal's handler: whether the signal is sent once more, after the fork under way."""
    if _forking != threading.get_ident():
        return False
    later = threading.Timer(AGAIN, os.kill, [os.getpid(), number])
    later.daemon = True
    with suppress(RuntimeError):
        later.start()
    return True


def _before() -> None:
    global _forking
    _mask.old = None
    if _rank is None or _child:
        return
    main = threading.current_thread() is threading.main_thread()
    _forking = threading.get_ident() if main else _forking
    handled = {number for one in _handled for number in one()}
    _mask.old = signal.pthread_sigmask(signal.SIG_BLOCK, handled)


def _in_parent() -> None:
    global _forking
    if _mask.old is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _mask.old)
    if threading.get_ident() == _forking:
        _forking = None


def _in_child() -> None:
    global _child, _forking
    if _mask.old is None:
        return
    _child, _forking = True, None
    try:
        for undo in _undo:
            try:
                undo()
            except Exception as error:
                sys.stderr.write(f"gossip_hvd: in a forked child: {undo.__name__}: {error}\n")
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, _mask.old)


@off_in_children
def skip_destructors() -> None:
    """Where the child exits, skip the destructors of C++ libraries, once Python itself has ended.

    Those of Horovod wait for its threads, which a child does not have.
    """
    libc = ctypes.CDLL(None)
    libc.on_exit(libc._exit, None)  # It calls _exit with the exit code.


os.register_at_fork(before=_before, after_in_parent=_in_parent, after_in_child=_in_child)

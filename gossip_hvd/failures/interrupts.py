"""Ends the job on an interrupt (SIGINT) that the main thread cannot handle, deep in a wait.

Python handles signals in its main thread, between two of its own instructions, and so never while
that thread waits in MPI, Horovod or TensorFlow. A thread of ours listens too. Where a wait that was
under way when SIGINT came is still under way two seconds later, and Python has not handled the
signal, the job ends. A main thread that computes is left alone: it handles the signal soon.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from types import FrameType

from gossip_hvd.failures.children import delayed_by_fork, off_in_children
from gossip_hvd.failures.exits import RAISED, End
from gossip_hvd.failures.signals import is_free, signals_heard, take
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.failures.waits import Wait, current_waits, facts_of
from gossip_hvd.output_streams import say_fatal

UNHEARD = 2.0
"""Seconds after which Python will not handle an interrupt any more."""

_PYTHONS_OWN = signal.default_int_handler


class _PutOff:
    """A context in which the main thread's interrupts wait for the context's end.

    A handler of the user's own is still called at once.
    """

    def __init__(self) -> None:
        self._active = self._came = False

    def __enter__(self) -> None:
        if threading.current_thread() is threading.main_thread():
            self._active = True

    def __exit__(self, *_: object) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        self._active = False
        if self._came:
            self._came = False
            raise KeyboardInterrupt

    def delays(self) -> bool:
        """From the handler: whether this interrupt will be raised later."""
        self._came = self._came or self._active
        return self._active


_put_off = _PutOff()


def put_off() -> _PutOff:
    """A context for a few lines that must not be interrupted; not nested."""
    return _put_off


def end_on_unheard_interrupts(rank: int, end: End) -> None:
    """From now on an interrupt ends the job also while the main thread is deep in a wait.

    A handler of the user's own is left alone.

    Args:
        rank: this rank.
        end: called once the reason is written.
    """
    if not is_free(signal.SIGINT, _PYTHONS_OWN):
        return
    listening, before = signals_heard()
    heard = threading.Event()

    def hear(number: int, frame: FrameType | None) -> None:
        heard.set()
        if not delayed_by_fork(number) and not _put_off.delays():
            _PYTHONS_OWN(number, frame)

    def listen() -> None:
        while said := os.read(listening, 64):
            if before != -1:
                with suppress(OSError):  # The previous listener still gets the signal.
                    os.write(before, said)
            if signal.SIGINT in said and signal.getsignal(signal.SIGINT) is hear:
                start_thread("interrupted", look, current_waits())

    def look(stood: Sequence[Wait]) -> None:
        time.sleep(UNHEARD)
        still = [wait for wait in current_waits() if wait in stood]
        if still and not heard.is_set():
            facts = facts_of(still[-1])
            text = facts.text if facts else f"Rank {rank} waits"
            say_fatal(
                f"\ngossip_hvd: rank {rank} was interrupted; the job ends. {text}, and cannot "
                "break off.\n"
            )
            end("KeyboardInterrupt", RAISED)
        heard.clear()

    take(signal.SIGINT, hear)
    # asyncio.run cancels its task on Ctrl-C only if it finds the handler of this name in place.
    vars(signal)["default_int_handler"] = hear
    start_thread("interrupts", listen)


@off_in_children
def _restore_the_default() -> None:
    vars(signal)["default_int_handler"] = _PYTHONS_OWN

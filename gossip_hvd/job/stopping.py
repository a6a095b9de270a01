"""Stops the training of all ranks after the same step, or lets one machine leave after SIGTERM.

Scripts call ``request_stop``. The other functions are for the callbacks of trainers, which save and
end their loops in their own way:

    handle_sigterm()
    for batch in data:
        train_step(batch)
        if decision := after_step():
            if decision.save:
                save_checkpoint()
            if decision.leave:
                leave()
            if decision.stop:
                break
    end_of_training()
    release_sigterm()
"""

from __future__ import annotations

import threading
from typing import NoReturn

from gossip_hvd.failures.sigterm import Decision as Decision
from gossip_hvd.failures.step_agreement import Wish
from gossip_hvd.job import session

LONGEST_REASON = 300
"""Characters; messages between ranks must stay small."""


def request_stop(reason: str = "", *, save: bool = True) -> None:
    """Stop the whole job after one of the next steps, the same one on all ranks.

    One rank is enough. Any of its threads or signal handlers may call this; it returns at once.
    After that step all ranks call the functions of ``on_terminate``, which can save a checkpoint,
    and exit with code 143. A trainer with this library's callback saves and ends its loop instead.

    Args:
        reason: for the log.
        save: False to stop without a checkpoint, and without the functions of ``on_terminate``.

    Example:
        >>> def check_budget(seconds_left):  # on any rank
        ...     if seconds_left < 600:
        ...         hvd.request_stop("the time is over")
    """
    current = session.current()
    text = f"rank {current.world.rank} has requested a stop" + (f": {reason}" if reason else "")
    current.terminator.request(Wish(text[:LONGEST_REASON], save=save, stop=True))


def after_step() -> Decision | None:
    """Return what follows this step; all ranks call it once after every optimizer step.

    Returns:
        None after an ordinary step, without a wait. Otherwise all ranks get a decision after the
        same step. If it says to save, the functions of ``on_terminate`` have run.
    """
    return session.current().terminator.after_step()


def leave() -> NoReturn:
    """Exit with code 143, after a decision that says so; other machines may train on."""
    session.current().terminator.exit()


def end_of_training() -> None:
    """Drop a request that has come too late for this loop; all ranks call it after the loop."""
    session.current().terminator.end_of_training()


def handle_sigterm() -> None:
    """From now on SIGTERM leads to a decision of ``after_step``; only the main thread can do so."""
    if threading.current_thread() is threading.main_thread():
        session.current().terminator.listen(_saved_by_the_trainer)


def release_sigterm() -> None:
    """Undo ``handle_sigterm``."""
    terminator = session.current().terminator
    if _saved_by_the_trainer in terminator.callbacks:
        terminator.forget(_saved_by_the_trainer)


def _saved_by_the_trainer() -> None:
    """Takes the place of a function of ``on_terminate``."""

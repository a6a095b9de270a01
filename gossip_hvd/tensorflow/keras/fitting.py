"""Adds the callbacks that must come before or after all of the script's to a call of ``fit``."""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from gossip_hvd.adapter import elastic
from gossip_hvd.adapter.first_meeting import announce_broadcast
from gossip_hvd.job import session
from gossip_hvd.job.backend import backend
from gossip_hvd.tensorflow.keras.callbacks.checkpoint import GossipCheckpoint
from gossip_hvd.tensorflow.keras.callbacks.merges import FitMerges, gossiping_in
from gossip_hvd.tensorflow.keras.callbacks.progress import FitProgress
from gossip_hvd.tensorflow.keras.callbacks.replicas import GossipCallback, MergeAgain
from gossip_hvd.tensorflow.keras.distributed import Distributed
from gossip_hvd.tensorflow.keras.elastic import CommitStateCallback, UpdateEpochStateCallback


@dataclass
class _Fit:
    """A running call of ``fit``: its first epoch, and what is undone when it ends."""

    epoch: int
    cleanup: ExitStack


_running: weakref.WeakKeyDictionary[Any, _Fit] = weakref.WeakKeyDictionary()
"""By model."""

_calls: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
"""By the world of a session, how many calls of ``fit`` were one job."""


def following_fit(original: Callable[..., Any]) -> Callable[..., Any]:
    """Return Keras's ``fit``, whose epochs keep their numbers when a join makes it begin again."""
    signature = inspect.signature(original)

    @functools.wraps(original)
    def fit(model: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            bound = signature.bind(model, *args, **kwargs)
        except TypeError:
            return original(model, *args, **kwargs)
        given = bound.arguments
        epoch = given.get("initial_epoch", 0)
        callbacks = callbacks_in(given.get("callbacks"))
        counter = _epoch_counter(callbacks)
        if counter and (shift := counter._begin_fit(epoch) - epoch):
            given["epochs"] = given.get("epochs", 1) + shift
            given["initial_epoch"] = epoch = epoch + shift
            args, kwargs = bound.args[1:], bound.kwargs
        with ExitStack() as cleanup:
            _running[model] = _Fit(epoch, cleanup)
            cleanup.callback(_running.pop, model, None)
            cleanup.callback(announce_broadcast, None)  # The first batch may raise.
            return original(model, *args, **kwargs)

    return fit


def callbacks_in(argument: Any) -> list[Any]:
    """Return the callbacks of an argument of ``fit``: none, one, a list or a ``CallbackList``."""
    given = argument or ()
    return [*getattr(given, "callbacks", given if isinstance(given, list | tuple) else [given])]


def surround_callbacks(container: Any, *args: Any, **kwargs: Any) -> None:
    """Add our callbacks to the ``CallbackList`` of a ``fit`` that begins, until that ends."""
    model = getattr(container, "model", None)
    if model is None or model not in _running or not session.running():
        return
    fit, given, current = _running[model], container.callbacks, session.current()
    every: list[Any] = []
    first: list[Any] = []
    last: list[Any] = []
    counter, tolerant = _epoch_counter(given), current.arguments["on_node_loss"] == "continue"
    if counter and tolerant and elastic.trains(counter.state):
        first = [counter._follow(FitProgress(every, fit.epoch))]
    elif current.own_job and _needs_all_ranks(model, given):
        call = _calls[current.world] = _calls.get(current.world, 0) + 1
        job = backend().keras_fit(progress := FitProgress(every, fit.epoch), given, call)
        first, last = [progress, job.first], [job.last]
        fit.cleanup.callback(job.end)
    resumes = bool(first)
    if merging := _merging_callback(container, is_in_step=resumes or _is_elastic(given)):
        first += [] if merging in given else [merging]
        last.append(MergeAgain(merging))
    if not (first or last):
        return
    for one in (*first, *last):
        one.set_model(model)
        one.set_params(getattr(container, "params", None) or {})
    every[:] = *first, *given, *last
    container.callbacks = every
    fit.cleanup.callback(setattr, container, "callbacks", given)
    if resumes:  # Keras would begin the next fit with the epoch at which this one has resumed.
        fit.cleanup.callback(setattr, model, "_initial_epoch", None)
    if getattr(container, "_async_train", False):  # Ours must run in the thread that trains.
        container._async_train = False


def _merging_callback(container: Any, *, is_in_step: bool) -> Any:
    """Return the script's callback that says when to merge, or a new one; None if none merges."""
    ours = (one for one in container.callbacks if isinstance(one, GossipCallback))
    if told := [one for one in ours if one.merge != "auto"]:
        merging = [one for one in told if one.merge is not None]
        return merging[-1] if merging and not session.current().roster.stays_alone else None
    trainings = gossiping_in(container.model)
    return FitMerges(trainings, container, is_in_step=is_in_step) if trainings else None


def _epoch_counter(callbacks: list[Any]) -> UpdateEpochStateCallback | None:
    """Return the callback that counts the epochs of an elastic state, if there is one."""
    return next((one for one in callbacks if isinstance(one, UpdateEpochStateCallback)), None)


def _is_elastic(callbacks: list[Any]) -> bool:
    """Whether nodes join at the commits of the script's own state."""
    return elastic.is_training() or any(isinstance(one, CommitStateCallback) for one in callbacks)


def _needs_all_ranks(model: Any, callbacks: list[Any]) -> bool:
    """Whether the script's callbacks keep all ranks in step; with ``hvd.join`` they are not."""
    if _is_elastic(callbacks):
        return False
    ours = any(isinstance(one, GossipCallback | GossipCheckpoint) for one in callbacks)
    return ours and isinstance(model.optimizer, Distributed)

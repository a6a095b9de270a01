"""Lists the models that gossip on this rank, and those that gossip on all ranks.

A model that the program has dropped is deleted at once on one rank, and on another only when
Python's garbage collector runs. So before all ranks do something with every model, they agree on
the models that still exist on all of them (``everywhere``). A machine that joins cannot ask the
others, so the state of a training loop is listed only after ``collect_dropped_models``.
"""

from __future__ import annotations

import functools
import gc
import weakref
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Protocol

from gossip_hvd.adapter.checks import one_model
from gossip_hvd.adapter.model import Model
from gossip_hvd.engine.progress import stop_all
from gossip_hvd.job.agreement import Gatherer, gather_values
from gossip_hvd.job.backend import backend
from gossip_hvd.job.context import Session
from gossip_hvd.transport.world import SHUTDOWN


class Adapter(Protocol):
    """What tells a model the events of a framework's training steps."""

    model: Model

    def trained_weights(self) -> one_model.TrainedWeights:
        """Return the tensors that are exchanged, for the check at the end of the job."""


_running: weakref.WeakValueDictionary[int, Adapter] = weakref.WeakValueDictionary()


def register(adapter: Adapter) -> None:
    """Add a model that has an engine to the list; ``shutdown`` finishes its rounds."""
    _running[adapter.model.number], current = adapter, adapter.model.session
    current.closers.setdefault("gossip", functools.partial(_close_all, current))
    current.run_pending = run_all_pending
    backend().model_built(adapter.model)


def forget(number: int) -> None:
    """Remove a model from the list, even if the program still refers to it."""
    _running.pop(number, None)


def running() -> list[Adapter]:
    """The adapter of every model on this rank, in the order in which they were made."""
    return [adapter for _, adapter in sorted(_running.items())]


def collect_dropped_models() -> None:
    """Leave in ``running`` only the models that the program can reach; the caller uses one."""
    if len(_running) > 1:
        gc.collect()


def run_all_pending() -> None:
    """Run the due rounds of all models, before this rank waits for all ranks."""
    for adapter in running():
        adapter.model.run_pending()


def everywhere(ranks: Gatherer, what: str, *, but_broken: bool = False) -> list[Adapter]:
    """As ``running``, but only the models that exist on all ranks.

    Args:
        ranks: all ranks; every one of them must call.
        what: the call for which it is needed, for errors.
        but_broken: leave out models of which a round has failed on any rank: the program has seen
            the error, and their rounds cannot be finished.
    """
    run_all_pending()
    mine = {n: one for n, one in _running.items() if not (but_broken and one.model.broken)}
    common = set(mine).intersection(*gather_values(ranks, sorted(mine), what))
    return [mine[number] for number in sorted(common)]


@contextmanager
def broadcasting(
    ranks: Gatherer, what: str, root: int, sent: Callable[[Adapter], Collection[bool]]
) -> Iterator[None]:
    """Around a broadcast of tensors: finishes all rounds, and keeps or restarts methods' states.

    Args:
        ranks: all ranks; every one of them must call.
        what: the call, for errors.
        root: the rank whose values are kept.
        sent: for each tensor that a model trains, whether it is among them.
    """
    models = [(one.model, sent(one)) for one in everywhere(ranks, what)]
    for model, some in models:
        if any(some):
            model.first_meeting.before_broadcast(model.engine, ranks, root, f"{what}.starts")
    every: list[list[tuple[bool, float] | None]] = []
    if any(model.engine.edits for model, _ in models):
        mine = [model.standing() if any(some) else None for model, some in models]
        mine = [one and (one[0] and ranks.rank == root, one[1]) for one in mine]
        every = gather_values(ranks, mine, f"{what}.edits")
    for i, (model, some) in enumerate(models):
        if not any(some):
            model.drain()
            continue
        found = [one for of_rank in every if (one := of_rank[i])]
        edited = any(edited for edited, _ in found) or len({origin for _, origin in found}) > 1
        model.run(model.engine.before_broadcast(edited=edited, whole=all(some)))
    yield
    one_model.forget_deleted_models()
    for model, some in models:
        if any(some):
            model.after_broadcast()


def _close_all(current: Session) -> None:
    """Finish the rounds of all models and stop them; all ranks must call."""
    run_all_pending()
    current.watch.activity.left = True  # This rank begins nothing until all ranks are here.
    together = everywhere(current.world, SHUTDOWN, but_broken=True)
    current.watch.activity.left = False
    for adapter in running():
        forget(adapter.model.number)  # It takes no part in a later job.
        if adapter.model.session is current:
            if adapter in together:
                adapter.model.drain()
            adapter.model.close()
    stop_all()
    if current.own_job:
        current.error_at_the_end = one_model.compare_machines(current)
    if status := current.status:
        status.end_job()

"""Gives all machines one result of a ``Tuner``'s search for a learning rate or a batch size.

A search is a call of ``fit`` whose steps are undone afterwards, and which ends where one machine's
loss diverges or its memory is full. So each machine searches alone, without gossip. Then all take
the first machine's curve of the loss, or the smallest of their batch sizes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from gossip_hvd import messages
from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.trainers.lightning.patches import (
    Patches,
    callbacks_of,
    class_names,
    module_of,
)
from gossip_hvd.job import session
from gossip_hvd.settings import setting
from gossip_hvd.torch.core.checks.unattached import is_searching

tuned_names: set[str] = set()
"""The hyperparameters that this process has searched for; a restart may find other values."""

RATE_NAMES = ("lr", "learning_rate")
"""The attributes for which Lightning looks unless the program names one."""


def finders_of(trainer: Any) -> list[Any]:
    """Return the trainer's callbacks that search; a ``Tuner`` adds one for its call of ``fit``."""
    return callbacks_of(trainer, "LearningRateFinder") + callbacks_of(trainer, "BatchSizeFinder")


def is_tuning(trainer: Any) -> bool:
    """Return whether a ``Tuner`` has called ``fit``, which then ends before it trains."""
    return any(finder._early_exit for finder in finders_of(trainer))


def follow_search(trainer: Any, options: Mapping[str, Any]) -> bool:
    """Return whether this ``fit`` is a search on machines that meet, and share its result if so.

    Args:
        trainer: one that is about to fit.
        options: those of ``ddp.attach``.
    """
    has_own_strategy = "Gossiping" in class_names(trainer.strategy)  # Its broadcast reaches all.
    if has_own_strategy or not (setting("MEET") and is_tuning(trainer)):
        return False
    for finder in finders_of(trainer):
        if hasattr(finder, "lr_find"):
            finder.on_fit_start = partial(_find_rate, finder, options)
        else:
            finder.on_fit_start = partial(_find_batch_size, finder, options)
    return True


def _find_rate(finder: Any, options: Mapping[str, Any], trainer: Any, module: Any) -> None:
    def broadcast(in_machine: Callable[..., Any], value: Any, src: int = 0) -> Any:
        value = in_machine(value, src)
        if not (isinstance(value, dict) and value.keys() == {"lr", "loss"}):
            return value
        curve = {name: [float(one) for one in values] for name, values in value.items()}
        curves = _gather(options, "the search for a learning rate", curve)
        _say(trainer, "all machines take the first machine's search for a learning rate.")
        return curves[0]

    tuned_names.update([finder._attr_name] if finder._attr_name else RATE_NAMES)
    with _searching(), Patches() as patches:
        patches.wrap(trainer.strategy, "broadcast", broadcast)
        finder.lr_find(trainer, module)


def _find_batch_size(finder: Any, options: Mapping[str, Any], trainer: Any, module: Any) -> None:
    tuned_names.add(finder._batch_arg_name)
    with _searching(), Patches() as patches:
        patches.set(finder, "_early_exit", False)
        finder.scale_batch_size(trainer, module)
    if finder.optimal_batch_size is not None:  # fast_dev_run skips the search.
        sizes = _gather(options, "the search for a batch size", finder.optimal_batch_size)
        finder.optimal_batch_size = min(sizes)
        set_attribute = module_of(trainer, "utilities.parsing").lightning_setattr
        set_attribute(module, finder._batch_arg_name, min(sizes))
        _say(trainer, f"all machines take the smallest batch size that they found, {min(sizes)}.")
    raise module_of(trainer, "utilities.exceptions")._TunerExitException


@contextmanager
def _searching() -> Iterator[None]:
    token = is_searching.set(True)
    try:
        yield
    finally:
        is_searching.reset(token)


def _gather(options: Mapping[str, Any], what: str, result: object) -> list[Any]:
    """Return the results of all ranks; a machine that returns gets those of the running job."""
    ddp.init(node_size=options.get("node_size"), sites=options.get("sites"))
    current = session.current()
    with current.patient():  # Another machine may search for longer.
        return current.collectives.gather_for_job(what, result)


def _say(trainer: Any, text: str) -> None:
    if trainer.is_global_zero:
        messages.show(text)

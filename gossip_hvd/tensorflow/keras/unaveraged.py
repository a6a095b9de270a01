"""Warns of an optimizer that updates variables with gradients that nobody has averaged."""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from gossip_hvd import messages
from gossip_hvd.adapter.checks.one_model import forget_merges
from gossip_hvd.adapter.registry import running
from gossip_hvd.adapter.subsets import tell_of_horovods_own
from gossip_hvd.adapter.variables.training import backend_variable, trainings
from gossip_hvd.job import session
from gossip_hvd.settings import PREFIX
from gossip_hvd.tensorflow.keras.diagnostics import diagnosing
from gossip_hvd.tensorflow.keras.names import name_of
from gossip_hvd.tensorflow.keras.versions import version_of
from gossip_hvd.tensorflow.keras.weight_copies import refuse_overwriting
from gossip_hvd.tensorflow.variables import DECLARED, mark_local

stepping: ContextVar[Any] = ContextVar("stepping", default=None)
"""The optimizer that answers for the step that runs, or is traced; None outside of one."""

AVERAGED = "_gossip_hvd_averaged"

_checked: weakref.WeakSet[Any] = weakref.WeakSet()
_alone: weakref.WeakSet[Any] = weakref.WeakSet()


@contextmanager
def step_of(optimizer: Any) -> Iterator[None]:
    """Count all updates meanwhile as a part of this optimizer's step."""
    token = stepping.set(optimizer)
    try:
        yield
    finally:
        stepping.reset(token)


def mark_averaged(variables: Iterable[Any]) -> None:
    """Note that Horovod's own tape averages the gradients of these variables over all ranks."""
    for variable in variables:
        setattr(backend_variable(variable), AVERAGED, True)


@diagnosing("whether an optimizer is distributed")
def check_step(optimizer: Any, *args: Any, **kwargs: Any) -> None:
    """After the first step of an ordinary optimizer, warn unless a distributed tape feeds it.

    Raises:
        ConfigError: if it overwrites what the tape has mixed.
    """
    forget_merges()
    if stepping.get() is not None or optimizer in _checked:
        return
    if not session.is_initialized():
        _warn_without_job(optimizer)
        return
    _checked.add(optimizer)
    current, variables = session.current(), version_of(optimizer).trained(optimizer)
    for mark in (AVERAGED, DECLARED):
        variables = [v for v in variables if not hasattr(backend_variable(v), mark)]
    if hasattr(optimizer, "_allreduce_grads") and not version_of(optimizer).accumulates:
        if not optimizer.process_set.process_set_id:  # Ours is Horovod's for some of the ranks.
            tell_of_horovods_own(optimizer, "gossip_hvd.keras")
        return  # Under Keras 3 it averages nothing.
    tapes = [
        training
        for training in trainings(running())
        if training.model.session is current
        and training.owner == "tape"
        and any(map(training.trains, variables))
    ]
    mark_local(v for v in variables if not any(tape.trains(v) for tape in tapes))
    with step_of(optimizer):
        for training in tapes:
            refuse_overwriting(optimizer, training)
    size = session.number("size")
    if variables and not tapes and size > 1:
        messages.warn(
            "not distributed",
            f"the {type(optimizer).__name__} that trains {name_of(variables[0])!r} is not "
            f"distributed: unless the program averages its gradients itself, each of the {size} "
            "ranks trains alone. Wrap the outermost optimizer in hvd.DistributedOptimizer, also "
            "after pickle or another compile, and load models with hvd.load_model.",
            where="machine",
        )


def is_meant_to_meet() -> bool:
    """Whether ``GOSSIP_HVD_MEET`` is set; ``init`` checks its value."""
    return bool(os.environ.get(f"{PREFIX}MEET", "").strip())


def _warn_without_job(optimizer: Any) -> None:
    if is_meant_to_meet() and optimizer not in _alone:
        _alone.add(optimizer)
        messages.warn(
            "no job",
            f"{PREFIX}MEET is set, but this {type(optimizer).__name__} trains on this machine "
            "alone, because no job is running. Call hvd.init(), and wrap the optimizer in "
            "hvd.DistributedOptimizer.",
        )

"""What wrapping puts on an optimizer: hooks and methods, and how they come off again.

None of it keeps the optimizer alive. One that is dropped must be gone at once, not when Python's
collector comes by, which it does at another time on every rank: until then it would reduce
gradients that other ranks do not.
"""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch

from gossip_hvd.adapter.registry import forget
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session

_retired: weakref.WeakKeyDictionary[torch.optim.Optimizer, Any] = weakref.WeakKeyDictionary()
"""Optimizers that are distributed no more, with the hook that refuses their steps."""

_attached: weakref.WeakSet[Attachment] = weakref.WeakSet()

TAKEN_OVER = "a later DistributedOptimizer has taken over all parameters of this optimizer"
ENDED = "this optimizer was wrapped in a job that hvd.shutdown() has ended"


class Attachment:
    """Hooks and attributes on one optimizer.

    Args:
        optimizer: it is given them.
        hooks: handles of those on the optimizer itself.
        attributes: by name, in place of its own.
        number: its gossip is forgotten under this number when the optimizer is gone.
        on_parameters: handles of hooks on parameters, removed then too.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        hooks: Sequence[Any],
        attributes: Mapping[str, Any],
        number: int,
        on_parameters: Sequence[dict[int, Any]],
    ) -> None:
        if (refusal := _retired.pop(optimizer, None)) is not None:
            refusal.remove()
            vars(optimizer).pop("gossip", None)
        self._optimizer, self._hooks = weakref.ref(optimizer), hooks
        # Not the values: they hold what holds this.
        self._ours = {name: id(value) for name, value in attributes.items()}
        self._before = {
            name: vars(optimizer)[name] for name in attributes if name in vars(optimizer)
        }
        for name, value in attributes.items():
            setattr(optimizer, name, value)
        # It must not hold the optimizer, which would then never be deleted.
        self._end = weakref.finalize(optimizer, _off, number, on_parameters)
        self._end.atexit = False
        _attached.add(self)
        session.current().closers.setdefault("optimizers", _remove_all)

    def remove(self, why: str = TAKEN_OVER) -> None:
        """Make the optimizer a plain one again, whose steps are refused until it is wrapped."""
        _attached.discard(self)
        self._end()
        for hook in self._hooks:
            hook.remove()
        optimizer = self._optimizer()
        if optimizer is None:
            return
        if optimizer not in _retired:
            _retired[optimizer] = optimizer.register_step_pre_hook(functools.partial(_refuse, why))
        if why == ENDED:
            del self._ours["gossip"]  # Programs read its counts in the end.
        for name, ours in self._ours.items():
            if id(vars(optimizer).get(name)) == ours:  # else somebody has replaced it since
                delattr(optimizer, name)
                if name in self._before:
                    setattr(optimizer, name, self._before[name])


def is_distributed(optimizer: torch.optim.Optimizer) -> bool:
    """Whether it takes part in the running job."""
    return "gossip" in vars(optimizer) and optimizer not in _retired


def with_it(
    optimizer: torch.optim.Optimizer,
    name: str,
    before: Callable[[], None] = lambda: None,
    after: Callable[[], None] = lambda: None,
) -> Callable[..., None]:
    """A method of the optimizer's with something before and after it."""
    plain = getattr(optimizer, name)
    own = getattr(plain, "__self__", None) is optimizer
    find: Callable[[], Any] = weakref.WeakMethod(plain) if own else lambda: plain

    def method(*args: Any, **kwargs: Any) -> None:
        if (found := find()) is not None:
            before()
            found(*args, **kwargs)
            after()

    # Not functools.wraps, which keeps what it wraps.
    method.__name__, method.__doc__ = name, plain.__doc__
    method.__signature__ = inspect.signature(plain)  # type: ignore[attr-defined]
    return method


def _off(number: int, on_parameters: Iterable[dict[int, Any]]) -> None:
    forget(number)
    for hooks in on_parameters:
        while hooks:
            hooks.popitem()[1].remove()


def _remove_all() -> None:
    for attachment in list(_attached):
        attachment.remove(ENDED)


def _refuse(why: str, *_: Any) -> None:
    if session.is_initialized():
        raise ConfigError(
            f"{why}, so its steps would neither average gradients nor gossip. Call "
            "DistributedOptimizer with it again before it steps, or step a later one."
        )

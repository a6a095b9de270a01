"""Where a step of an optimizer begins and ends, also where it fails, or calls another one's step.

PyTorch calls hooks before and after ``step``, but none where it raises. So a step that has begun is
over once its thread has left PyTorch's call. try/finally cannot tell this: a scheduler or a program
that has taken ``step`` before goes round any wrapper, also one of the class.
"""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable
from typing import Any, Protocol

from gossip_hvd.torch.core.hooks.callers import objects_in
from gossip_hvd.torch.core.operations.compat import HOOKED_STEP, GradScaler

Closure = Callable[[], Any]


class StepListener(Protocol):
    """Whom a step is told to."""

    def before_step(self, closure: Closure | None) -> Closure | None:
        """Directly before the outermost step; returns the closure to call in its place."""

    def after_step(self) -> None:
        """Directly after it."""

    def step_failed(self) -> None:
        """One that began has raised; told before whatever comes next."""


class StepHooks:
    """Hooks for an optimizer, and for those inside it that step for it.

    Wrapper classes (SAM, Lookahead) step another optimizer, in ``step`` or in a method of their
    own. A step within a step is part of it.

    Args:
        listener: is told, as long as somebody keeps it.
    """

    def __init__(self, listener: StepListener) -> None:
        self._told = weakref.ref(listener)  # the optimizer keeps it
        self._optimizers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._thread: int | None = None  # of the step that has begun; on a GPU backward has another
        self._depth = 0  # ``_calls`` when it began

    def in_step(self) -> bool:
        """Whether a step is being taken; if one has failed, the listener is told first."""
        return self._goes_on(new_calls=0)

    @property
    def begun(self) -> bool:
        """Whether a step has begun and is not known to be over; any thread may ask."""
        return self._thread is not None

    @property
    def _listener(self) -> StepListener:
        listener = self._told()
        assert listener is not None, "the optimizer keeps it"
        return listener

    def before(
        self, optimizer: object, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """PyTorch's hook before a step; may replace its closure."""
        self._optimizers[id(optimizer)], here = optimizer, threading.get_ident()
        if self._goes_on(new_calls=int(self._thread == here)):
            return None
        self._depth, self._thread = self._calls(here), here
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        other = self._listener.before_step(closure if callable(closure) else None)
        if other is None:
            return None
        if "closure" in kwargs:
            return args, {**kwargs, "closure": other}
        return (args[0], other, *args[2:]), kwargs

    def after(self, *_: Any) -> None:
        """PyTorch's hook after a step."""
        here = threading.get_ident()
        if self._thread == here and self._calls(here) <= self._depth:
            self._thread = None
            self._listener.after_step()

    def _calls(self, thread: int) -> int:
        """How many steps of these optimizers a thread is in."""
        return sum(id(one) in self._optimizers for one in objects_in(HOOKED_STEP, thread))

    def _goes_on(self, new_calls: int) -> bool:
        if self._thread is not None and self._calls(self._thread) - new_calls < self._depth:
            self._thread = None
            self._listener.step_failed()
        return self._thread is not None


@functools.cache
def after_scaled_steps(callback: Callable[[object], None]) -> None:
    """From now on, call a function with the optimizer whenever ``GradScaler.step`` returns.

    PyTorch calls no hook if the scaler skips the step. Its round must run before the program's
    next collective: on a GPU the round's copies would be queued behind that collective.
    """
    plain = GradScaler.step

    @functools.wraps(plain)
    def step(self: object, optimizer: object, *args: Any, **kwargs: Any) -> Any:
        result = plain(self, optimizer, *args, **kwargs)
        callback(optimizer)
        return result

    GradScaler.step = step

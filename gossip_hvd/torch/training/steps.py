"""Where a step of an optimizer begins and ends, also where it fails, or calls another one's step.

PyTorch calls hooks before and after ``step``, but none where it raises. So ``optimizer.step`` is
wrapped in try/finally. The hooks remain, since a program may have taken the method before that.
"""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

Closure = Callable[[], Any]


class StepListener(Protocol):
    """Whom a step is told to."""

    def before_step(self, closure: Closure | None) -> Closure | None:
        """Directly before the outermost step; returns the closure to call in its place."""

    def before_closure_step(self) -> None:
        """Before that, if the step has a closure; it has not begun yet."""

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
        self._depth, self._guards, self._failed = 0, 0, False

    def in_step(self) -> bool:
        """Whether a step is being taken; if one has failed, the listener is told first."""
        if self._failed:
            self._failed = False
            self._listener.step_failed()
        return self._depth > 0

    @property
    def _listener(self) -> StepListener:
        listener = self._told()
        assert listener is not None, "the optimizer keeps it"
        return listener

    @contextmanager
    def guard(self) -> Iterator[None]:
        """A step that begins within it is over at its end."""
        depth = self._depth
        self._guards += 1
        try:
            yield
        finally:
            self._guards -= 1
            self._end_at(depth)

    def reducing(self) -> None:
        """A step that went round the wrapper has failed, if gradients come without its closure."""
        if not self._guards:
            self._end_at(0)

    def _end_at(self, depth: int) -> None:
        if self._depth > depth:
            self._depth, self._failed = depth, not depth

    def before(
        self, _: object, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """PyTorch's hook before a step; may replace its closure."""
        if self.in_step():
            self._depth += 1
            return None
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if callable(closure):
            self._listener.before_closure_step()
        with self.guard():
            self._depth = 1
            other = self._listener.before_step(closure if callable(closure) else None)
            self._depth = 0
        self._depth = 1
        if other is None:
            return None
        other = self.guard()(other)
        if "closure" in kwargs:
            return args, {**kwargs, "closure": other}
        return (args[0], other, *args[2:]), kwargs

    def after(self, *_: Any) -> None:
        """PyTorch's hook after a step."""
        if self._depth:
            self._depth -= 1
            if not self._depth:
                self._listener.after_step()


class GuardedStep:
    """``optimizer.step`` within ``StepHooks.guard``.

    Schedulers take it apart as a bound method. A real one would keep its optimizer in a cycle.
    """

    def __init__(self, optimizer: Any, hooks: StepHooks) -> None:
        earlier = vars(optimizer).get("step")  # that of a scheduler, say
        functools.update_wrapper(self, earlier or type(optimizer).step)
        vars(self).pop("__wrapped__")

        @functools.wraps(type(optimizer).step)
        def step(itself: Any, /, *args: Any, **kwargs: Any) -> Any:
            with hooks.guard():
                if earlier is not None:
                    return earlier(*args, **kwargs)
                return type(itself).step(itself, *args, **kwargs)

        self.__func__, self.__signature__ = step, inspect.signature(optimizer.step)
        self._optimizer = weakref.ref(optimizer)

    @property
    def __self__(self) -> Any:
        """The optimizer."""
        if (optimizer := self._optimizer()) is None:
            raise ReferenceError("the optimizer of this step is gone: keep a reference to it.")
        return optimizer

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Take the step."""
        return self.__func__(self.__self__, *args, **kwargs)

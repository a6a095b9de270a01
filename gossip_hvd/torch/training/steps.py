"""Where a step of an optimizer begins and ends, also where it fails, or calls another one's step.

PyTorch calls hooks before and after ``step``, but none where it raises. So a step that has begun is
known by its frame: once that is not on the stack any more, the step is over.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any, Protocol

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
        self._steps: list[tuple[int, int]] = []  # thread and frame of each, the outermost first

    def in_step(self) -> bool:
        """Whether a step is being taken; if one has failed, the listener is told first."""
        self._notice_failure(sys._getframe(1))
        return bool(self._steps)

    @property
    def _listener(self) -> StepListener:
        listener = self._told()
        assert listener is not None, "the optimizer keeps it"
        return listener

    def before(
        self, _: object, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        """PyTorch's hook before a step; may replace its closure."""
        frame = sys._getframe(1)
        self._notice_failure(frame.f_back)
        outermost = not self._steps
        self._steps.append((threading.get_ident(), id(frame)))
        if not outermost:
            return None
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        other = self._listener.before_step(closure if callable(closure) else None)
        if other is None:
            return None
        if "closure" in kwargs:
            return args, {**kwargs, "closure": other}
        return (args[0], other, *args[2:]), kwargs

    def after(self, *_: Any) -> None:
        """PyTorch's hook after a step."""
        if self._steps:
            self._steps.pop()
            if not self._steps:
                self._listener.after_step()

    def _notice_failure(self, frame: FrameType | None) -> None:
        """Forget steps that are not on the stack any more."""
        if not self._steps:
            return
        # On a GPU this may be the thread of backward, and the step another thread's.
        here = threading.get_ident()
        going = [
            (thread, begun)
            for thread, begun in self._steps
            if _on_stack(begun, frame if thread == here else sys._current_frames().get(thread))
        ]
        failed, self._steps = len(going) < len(self._steps), going
        if failed and not going:
            self._listener.step_failed()


def _on_stack(wanted: int, frame: FrameType | None) -> bool:
    """Whether the frame with this id is ``frame``, or one of its callers."""
    while frame is not None and id(frame) != wanted:
        frame = frame.f_back
    return frame is not None

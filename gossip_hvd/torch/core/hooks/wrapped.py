"""The program's optimizer: all that gossip reads from it, and all that it hangs on it.

Nothing else holds the optimizer, and nothing here keeps it alive. One that is dropped must be gone
at once, not when Python's collector comes by, which it does at another time on every rank: until
then it would reduce gradients that other ranks do not.
"""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

import torch

from gossip_hvd.adapter.registry import forget
from gossip_hvd.advice import name_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.methods.plan import MOMENTUM, VARIANCE
from gossip_hvd.torch.core.hooks.steps import StepHooks
from gossip_hvd.torch.core.operations import compat

T = TypeVar("T")

HISTORY = {MOMENTUM: ("momentum_buffer", "exp_avg"), VARIANCE: ("exp_avg_sq",)}
"""Where PyTorch's optimizers keep a payload slot's values."""

_retired: weakref.WeakKeyDictionary[torch.optim.Optimizer, Any] = weakref.WeakKeyDictionary()
"""Optimizers that are distributed no more, with the hook that refuses their steps."""

_attached: weakref.WeakSet[WrappedOptimizer] = weakref.WeakSet()


class WrappedOptimizer:
    """An optimizer that was given to ``DistributedOptimizer``.

    Attributes:
        kind: its class.
        found: gives it; None once the program has dropped it.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.kind, self.found = type(optimizer), weakref.ref(optimizer)
        self._last_pre_hooks: list[Any] = []

    @property
    def itself(self) -> torch.optim.Optimizer:
        """The optimizer, while it is being wrapped or one of its hooks runs."""
        optimizer = self.found()
        assert optimizer is not None, "its hooks cannot outlive an optimizer"
        return optimizer

    @property
    def groups(self) -> list[dict[str, Any]]:
        """Its ``param_groups``."""
        return self.itself.param_groups

    @property
    def holds_others(self) -> bool:
        """Whether other optimizers inside it step for it."""
        return bool(_inside(self.itself))

    @property
    def state(self) -> Mapping[torch.Tensor, Mapping[str, Any]]:
        """What it keeps for each parameter; nothing once the program has dropped it."""
        optimizer = self.found()
        return {} if optimizer is None else optimizer.state

    def groups_by_parameter(self) -> dict[int, dict[str, Any]]:
        """Return the group of each parameter by the latter's id, except differentiable groups."""
        groups = [group for group in self.groups if not group.get("differentiable")]
        return {id(p): group for group in groups for p in group["params"]}

    def state_of(self, parameter: torch.Tensor) -> Mapping[str, Any]:
        """What it keeps for a parameter."""
        return self.state.get(parameter, {})

    def history(self, slot: str, parameter: torch.Tensor) -> torch.Tensor | None:
        """Its own buffer of a parameter, once there is one."""
        state = self.state_of(parameter)
        return next((state[name] for name in HISTORY[slot] if state.get(name) is not None), None)

    def steps_taken(self) -> int | None:
        """How many steps it has taken, by its state: 0 for unknown, None for none."""
        states = [state for state in self.itself.state.values() if isinstance(state, dict)]
        if counts := [int(state["step"]) for state in states if "step" in state]:
            return max(counts) or None
        # SGD counts no steps, but has its momentum from the first on.
        return 0 if any(value is not None for one in states for value in one.values()) else None

    # What it is given --------------------------------------------------------------------------

    def attach(
        self,
        steps: StepHooks,
        loaded: Callable[[Any], None],
        attributes: Mapping[str, Any],
        number: int,
        on_parameters: Sequence[dict[int, Any]],
    ) -> None:
        """Give it hooks and attributes.

        Args:
            steps: follow its steps, and those of optimizers inside it that step for it.
            loaded: is called when it has loaded a state.
            attributes: by name, in place of its own.
            number: its gossip is forgotten under this number when the optimizer is gone.
            on_parameters: handles of hooks on parameters, removed then too.
        """
        optimizer = self.itself
        if (refusal := _retired.pop(optimizer, None)) is not None:
            refusal.remove()
            vars(optimizer).pop("gossip", None)
        self._hooks = [compat.after_loading(optimizer, weakly(loaded))]
        for each in (optimizer, *_inside(optimizer)):
            self._hooks.append(each.register_step_pre_hook(steps.before))
            self._hooks.append(each.register_step_post_hook(steps.after))
        # Not the values: they hold what holds this.
        self._ours = {name: id(value) for name, value in attributes.items()}
        self._before = {name: own for name, own in vars(optimizer).items() if name in attributes}
        for name, value in attributes.items():
            setattr(optimizer, name, value)
        # It must not hold the optimizer, which would then never be deleted.
        self._end = weakref.finalize(optimizer, _off, number, on_parameters)
        self._end.atexit = False
        _attached.add(self)
        session.current().closers.setdefault("optimizers", _detach_all)

    def after_update(self, hook: Callable[[], None]) -> None:
        """Call a method directly after each step, before the hooks that the program has added."""
        optimizer: Any = self.itself
        weak = weakly(hook)
        self._hooks.append(handle := optimizer.register_step_post_hook(lambda *_: weak()))
        optimizer._optimizer_step_post_hooks.move_to_end(handle.id, last=False)

    def around_update(
        self, before: Callable[[], None], after: Callable[[], None], *, undo: Callable[[], None]
    ) -> None:
        """Call two methods inside all other hooks of a step, also of an optimizer inside it.

        ``undo`` precedes ``state_dict``, since no hook follows a step that has raised.
        """
        optimizer: Any = self.itself
        weak_before, weak_after, weak_undo = weakly(before), weakly(after), weakly(undo)
        for each in (optimizer, *_inside(optimizer)):
            last = each.register_step_pre_hook(lambda *_: weak_before())
            first = each.register_step_post_hook(lambda *_: weak_after())
            each._optimizer_step_post_hooks.move_to_end(first.id, last=False)
            self._last_pre_hooks.append(last)
            self._hooks += last, first
        if compat.VERSION >= (2, 1):
            self._hooks.append(optimizer.register_state_dict_pre_hook(lambda *_: weak_undo()))

    def reorder_hooks(self) -> None:
        """Keep ``before`` behind hooks that the program has added since; not during a step."""
        for handle in self._last_pre_hooks:
            if (hooks := handle.hooks_dict_ref()) and handle.id in hooks:
                hooks.move_to_end(handle.id)

    def detach(self, *, job_ended: bool = False) -> None:
        """Make the optimizer a plain one again, whose steps are refused until it is wrapped."""
        _attached.discard(self)
        self._end()
        for hook in self._hooks:
            hook.remove()
        optimizer = self.found()
        if optimizer is None:
            return
        if optimizer not in _retired:
            refuse = functools.partial(_refuse, job_ended)
            _retired[optimizer] = optimizer.register_step_pre_hook(refuse)
        if job_ended:
            del self._ours["gossip"]  # Programs read its counts in the end.
        for name, ours in self._ours.items():
            if id(vars(optimizer).get(name)) == ours:  # else somebody has replaced it since
                delattr(optimizer, name)
                if name in self._before:
                    setattr(optimizer, name, self._before[name])

    def extended(
        self,
        name: str,
        before: Callable[[], None] = lambda: None,
        after: Callable[[], None] = lambda: None,
    ) -> Callable[..., None]:
        """A method of the optimizer's with something before and after it."""
        plain = getattr(self.itself, name)
        own = getattr(plain, "__self__", None) is self.itself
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


def is_distributed(optimizer: torch.optim.Optimizer) -> bool:
    """Whether it takes part in the running job."""
    return "gossip" in vars(optimizer) and optimizer not in _retired


def weakly(method: Callable[..., T]) -> Callable[..., T | None]:
    """A hook that does not keep its object alive.

    PyTorch keeps hooks of a parameter where Python's collector cannot see them, so one that held
    its object, which holds the parameter, would keep both for ever.
    """
    weak, function = weakref.ref(method.__self__), method.__func__  # type: ignore[attr-defined]

    def hook(*args: Any) -> T | None:
        return None if (alive := weak()) is None else function(alive, *args)

    return hook


def _inside(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """Optimizers that an optimizer keeps, and that have parameters of its own."""
    mine = {id(p) for group in optimizer.param_groups for p in group["params"]}
    found = [v for v in vars(optimizer).values() if isinstance(v, torch.optim.Optimizer)]
    return [
        inner
        for inner in found
        if hasattr(inner, "_optimizer_step_pre_hooks")
        and any(id(p) in mine for group in inner.param_groups for p in group["params"])
    ]


def _off(number: int, on_parameters: Iterable[dict[int, Any]]) -> None:
    forget(number)
    for hooks in on_parameters:
        while hooks:
            hooks.popitem()[1].remove()


def _detach_all() -> None:
    for optimizer in list(_attached):
        optimizer.detach(job_ended=True)


def _refuse(job_ended: bool, *_: Any) -> None:
    if session.is_initialized():
        why = (
            f"this optimizer was wrapped in a job that {name_of('hvd.shutdown')}() has ended"
            if job_ended
            else f"a later {name_of('DistributedOptimizer')} has taken over all parameters of this "
            "optimizer"
        )
        raise ConfigError(
            f"{why}, so its steps would neither average gradients nor gossip. Call "
            f"{name_of('DistributedOptimizer')} with it again before it steps, or step a later one."
        )

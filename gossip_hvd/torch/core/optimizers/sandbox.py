"""Makes optimizers whose steps cannot reach the program's; nothing else copies an optimizer.

A *twin* is a new optimizer of the same class and options, which trains a small tensor, the *toy*. A
*stand-in* is an object of the class that is given copies of real weights, and of their state.
"""

from __future__ import annotations

import contextlib
import inspect
import io
import random
import re
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.optim import Optimizer

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.lr_correction.response import RATES
from gossip_hvd.torch.core.hooks.wrapped import HISTORY

GLOBAL_STEP_HOOKS = "_global_optimizer_pre_hooks", "_global_optimizer_post_hooks"

GENTLE = {"lr": 1e-4, "weight_decay": 0.0}
"""Options of the toy, with which an ordinary step hardly depends on the weights."""

DECAY_KEY = re.compile(r"(.*_)?(weight_decay|wd)")
"""The names under which a parameter group holds its weight decay."""

RATE_KEY = re.compile(r"(.*_)?lr")
"""The names under which a group holds its learning rate, or a schedule's first or highest one."""

PLAIN = int, float, complex, str, torch.dtype, torch.device, type(None)


class Toy(NamedTuple):
    """What stands for some parameters of an optimizer.

    Attributes:
        dtype, device: of the parameters.
        switches: the options of their group that choose among kinds of steps.
    """

    dtype: torch.dtype
    device: torch.device
    switches: tuple[tuple[str, Any], ...]

    @classmethod
    def of(cls, parameter: torch.Tensor, group: Mapping[str, Any]) -> Toy:
        """That of a parameter of this group."""
        return cls(parameter.dtype, parameter.device, tuple(_switches(group).items()))


class Sandbox:
    """A ``Trainer`` whose every run has a new twin; call it within ``unnoticed``.

    Args:
        optimizer: the program's; it is only read.
        toy, is_matrix: what the tensor stands for.
        kind: the twin's class, if not the optimizer's.

    Attributes:
        writes_rate: whether a step has changed the learning rate in its group.
    """

    def __init__(
        self, optimizer: Optimizer, toy: Toy, is_matrix: bool, kind: type[Optimizer] | None = None
    ) -> None:
        # PyTorch's optimizers step alike on every device. Others may have kernels for a GPU only.
        if is_stock(kind or type(optimizer)):
            plain = dict.fromkeys(dict(toy.switches).keys() & {"fused", "capturable"}, False)
            switches = tuple((dict(toy.switches) | plain).items())
            toy = toy._replace(device=torch.device("cpu"), switches=switches)
        self.toy, self.writes_rate = toy, False
        self._optimizer, self._is_matrix, self._kind = optimizer, is_matrix, kind
        self._state: Mapping[str, Any] = {}

    def __call__(self, weights: Array, gradients: Array, rates: Array, decay: float) -> Array:
        """See ``Trainer``."""
        parameter, switches = torch.nn.Parameter(self._tensor(weights)), dict(self.toy.switches)
        twin = twin_of(self._optimizer, parameter, switches, self._kind)
        group, after_steps = twin.param_groups[0], []
        group.update(switches)
        group.update(dict.fromkeys(decay_keys(group), decay))
        # A decay that follows the schedule alone is divided by the rate that the optimizer got.
        given = [key for key in group if RATE_KEY.fullmatch(key) and group[key] == GENTLE["lr"]]
        group.update(dict.fromkeys(given, float(RATES[0])))
        for gradient, rate in zip(gradients, rates.tolist(), strict=True):
            if group.get("lr") is not None:
                group["lr"] = rate
            step_with(twin, parameter, partial(self._tensor, gradient))
            self.writes_rate |= group.get("lr") not in (None, rate)
            after_steps.append(parameter.detach().cpu().numpy().reshape(weights.shape).copy())
        self._state = twin.state.get(parameter, {})
        return np.stack(after_steps)

    def history(self) -> dict[str, Array]:
        """Return the momentum and the second moment after the last run, by their payload slots."""
        found = ((slot, self._state.get(key)) for slot in HISTORY for key in HISTORY[slot][::-1])
        return {slot: one.float().cpu().numpy() for slot, one in found if one is not None}

    def _tensor(self, values: Array) -> torch.Tensor:
        copy = torch.tensor(values, dtype=torch.float32, device=self.toy.device)
        return copy if self._is_matrix else copy.flatten()


def is_stock(kind: type[Optimizer]) -> bool:
    """Return whether an optimizer's class is one of PyTorch's own."""
    return kind.__module__.startswith("torch.optim.")


def toys_of(optimizer: Optimizer) -> dict[int, tuple[Toy, bool]]:
    """Return by each parameter's id a toy with its group's options, and whether it is a matrix."""
    found = {}
    for group in optimizer.param_groups:
        own = _own_options(group, getattr(optimizer, "defaults", {}))
        for parameter in group["params"]:
            toy = Toy.of(parameter, group)
            found[id(parameter)] = toy._replace(switches=toy.switches + own), parameter.dim() > 1
    return found


def decay_keys(group: Mapping[str, Any]) -> list[str]:
    """Return the keys of a parameter group whose values are a weight decay."""
    keys = (key for key in group if isinstance(key, str) and DECAY_KEY.fullmatch(key))
    numbers = (key for key in keys if isinstance(group[key], int | float | torch.Tensor))
    return [key for key in numbers if not isinstance(group[key], bool)]  # decoupled_weight_decay


def _own_options(
    group: Mapping[str, Any], defaults: Mapping[str, Any]
) -> tuple[tuple[str, Any], ...]:
    """Return what a group sets for itself, but for the rate and the decay, which a toy chooses.

    A number that is no argument of the optimizer is left out: it is a label or a counter.
    """
    return tuple(
        (key, value)
        for key, value in group.items()
        if is_plain(value, type)
        if not (RATE_KEY.fullmatch(f"{key}") or DECAY_KEY.fullmatch(f"{key}"))
        if key in defaults or (isinstance(value, str) and "name" not in f"{key}")
    )


def step_with(twin: Optimizer, weights: torch.Tensor, gradient: Callable[[], torch.Tensor]) -> None:
    """Take one step, with a closure if the optimizer accepts one."""

    def backward() -> torch.Tensor:
        weights.grad = gradient()
        return torch.ones((), device=weights.device)

    takes_closure = "closure" in inspect.signature(twin.step).parameters
    arguments: dict[str, Any] = {"closure": backward} if takes_closure else {}
    with torch.enable_grad():
        backward()
        twin.step(**arguments)


def twin_of(
    optimizer: Optimizer, weights: torch.Tensor, switches: Mapping[str, Any], kind: Any = None
) -> Optimizer:
    """A new optimizer of the same class, or of this one; arguments are found by their names."""
    kind = kind or type(optimizer)
    first, *others = inspect.signature(kind).parameters
    defaults = getattr(optimizer, "defaults", {})
    options = {**{key.lstrip("_"): value for key, value in vars(optimizer).items()}, **defaults}
    options |= {key: value for key, value in GENTLE.items() if options.get(key) is not None}
    options = {key: one for key, one in (options | dict(switches)).items() if is_plain(one, type)}
    inner = [value for value in vars(optimizer).values() if isinstance(value, Optimizer)]
    trained = twin_of(inner[0], weights, switches) if inner and "param" not in first else [weights]
    arguments = {key: options[key] for key in others if key in options}
    try:
        twin: Optimizer = kind(trained, **arguments)
    except (TypeError, ValueError, AssertionError, RuntimeError):
        # Some take only parameter groups, each of which says how it is stepped.
        twin = kind([{"params": [weights], **switches}], **arguments)
    # Options that it keeps under other names than those of its arguments.
    twin.param_groups[0].update({key: options[key] for key in defaults if key in options})
    if not optimizer.state:
        vars(twin).update(_switches(vars(optimizer)))
    getattr(twin, "train", lambda: None)()  # Schedule-free optimizers step in this mode only.
    return twin


def _switches(options: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in options.items() if isinstance(value, bool | torch.dtype)}


def stand_in(
    kind: type[Optimizer],
    attributes: Mapping[str, Any],
    state: Mapping[torch.Tensor, Any],
    groups: list[dict[str, Any]],
) -> Callable[[], Any]:
    """Return the step of an object of this class that has only what it is given, and no hooks."""
    made = object.__new__(kind)
    vars(made).update(attributes, state=defaultdict(dict, state), param_groups=groups)
    return partial(inspect.unwrap(kind.step), made)


def is_plain(value: object, *more: type) -> bool:
    """Whether two optimizers can share it, since no step changes it; or it is of these types."""
    if isinstance(value, tuple):
        return all(is_plain(part, *more) for part in value)
    return isinstance(value, PLAIN + more)


@contextlib.contextmanager
def unnoticed(device: torch.device) -> Iterator[None]:
    """Within it nothing is printed, no global step hook runs, and random states are kept."""
    python, numpy = random.getstate(), np.random.get_state()
    # The dictionaries are replaced, not emptied, since a step may be iterating over them.
    module = vars(import_module("torch.optim.optimizer"))
    hooks = {name: module[name] for name in GLOBAL_STEP_HOOKS}
    module.update({name: {} for name in hooks})
    try:
        with (
            torch.random.fork_rng([device] if device.type == "cuda" else []),
            contextlib.redirect_stdout(io.StringIO()),
            warnings.catch_warnings(),
            torch.no_grad(),
        ):
            warnings.simplefilter("ignore")
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)
        module.update(hooks)

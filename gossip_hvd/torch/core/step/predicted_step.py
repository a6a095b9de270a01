"""Computes ŷ = step(x, c·g) to the bit, and leaves the optimizer as it is.

In general the optimizer's own code steps copies of the weights and of their state. On the CPU these
copies and passes take time from backward. There the loops of ``buffer/steps.c`` compute ŷ straight
from the originals, if a trial has shown that they give the bits of the installed PyTorch.
"""

from __future__ import annotations

import ctypes
import inspect
from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from gossip_hvd.buffer import compiled

TRIED = 1021
"""Values of a trial: many vectors of the processor, and a remainder."""

NUMBERS, FACTORS = ("lr", "weight_decay", "momentum", "dampening", "eps"), (0.3, 0.7)
"""With these values every rounding shows in the result; ``lerp`` has another form above 0.5."""


class Inputs(NamedTuple):
    """Some elements of a parameter and of all that its step reads; each tensor is flat."""

    weights: torch.Tensor
    gradient: torch.Tensor
    state: dict[str, Any]
    group: Mapping[str, Any]

    def copied(self, out: torch.Tensor | None = None) -> Inputs:
        """With own weights and state; the weights go to ``out`` if that is given."""
        weights = self.weights.clone() if out is None else out.copy_(self.weights)
        return self._replace(weights=weights, state=cloned(self.state))


def cloned(values: Mapping[str, Any]) -> dict[str, Any]:
    """A copy whose tensors are copies too."""
    return {
        name: value.detach().clone() if isinstance(value, torch.Tensor) else value
        for name, value in values.items()
    }


def copied_together(inputs: Sequence[Inputs], weights: Sequence[torch.Tensor]) -> list[Inputs]:
    """Return inputs with these weights and with copies of their state, made by few kernels."""
    states = [dict(one.state) for one in inputs]
    alike: dict[Hashable, list[tuple[dict[str, Any], str]]] = defaultdict(list)
    for state in states:
        for name, value in state.items():
            if isinstance(value, torch.Tensor):
                alike[name, value.dtype, value.device].append((state, name))
    for entries in alike.values():
        originals = [state[name].detach().reshape(-1) for state, name in entries]
        copies = torch.split(torch.cat(originals), [*map(len, originals)])
        for (state, name), copy in zip(entries, copies, strict=True):
            state[name] = copy.view(state[name].shape)
    return [
        one._replace(weights=own, state=state)
        for one, own, state in zip(inputs, weights, states, strict=True)
    ]


def is_elementwise(name: str, value: object) -> bool:
    """Whether an entry of a parameter's state has a value for each weight."""
    return name != "step" and isinstance(value, torch.Tensor)


class PredictedStep:
    """The step of one class of optimizer: SGD, Adam or AdamW."""

    def __init__(self, kind: type[torch.optim.Optimizer]) -> None:
        self._kind, self._exact = kind, dict[Hashable, bool]()

    def write(self, pieces: Sequence[tuple[Inputs, torch.Tensor]], scale: float) -> None:
        """Write ŷ of each piece to its tensor on the host."""
        copies = []
        for inputs, out in pieces:
            if self.is_compiled(inputs):
                self._loop(inputs, scale, out)
            else:
                copies.append(inputs.copied(out))
        if copies:
            self.in_place(copies, scale)

    def in_place(self, copies: Sequence[Inputs], scale: float) -> None:
        """Step copies by the code of the optimizer's class, without any hook."""
        twin, groups = object.__new__(self._kind), dict[int, dict[str, Any]]()
        twin.state = defaultdict(dict)
        gradients: Sequence[torch.Tensor] = [one.gradient for one in copies]
        # With foreach, Nesterov's step overwrites the gradient.
        if scale != 1 or any(one.group.get("nesterov") for one in copies):
            gradients = torch._foreach_mul([*gradients], scale)
        for (weights, _, state, group), gradient in zip(copies, gradients, strict=True):
            weights.grad = gradient
            twin.state[weights] = state
            groups.setdefault(id(group), {**group, "params": []})["params"].append(weights)
        twin.param_groups = list(groups.values())
        twin.defaults = {"differentiable": False, **twin.param_groups[0]}
        with torch.no_grad():
            inspect.unwrap(self._kind.step)(twin)

    def is_compiled(self, inputs: Inputs) -> bool:
        """Whether the C loops give the optimizer's bits for these inputs."""
        weights, gradient, state, group = inputs
        moments = (one for name, one in state.items() if is_elementwise(name, one))
        if not all(
            one.is_cpu and one.dtype == torch.float32 and one.shape == weights.shape
            for one in (weights, gradient, *moments)
        ):
            return False
        options = [(name, value) for name, value in group.items() if name != "params"]
        numbers = [value for _, value in options] + list(group.get("betas", ()))
        if any(isinstance(value, torch.Tensor) for value in numbers):
            return False
        # Schedules change numbers; which operations run depends only on which are zero.
        switches = (name for name, value in options if isinstance(value, int | float) and value)
        key = *switches, *(name for name, value in state.items() if value is not None)
        if key not in self._exact:
            self._exact[key] = all(self._trial(inputs, factor) for factor in FACTORS)
        return self._exact[key]

    def _trial(self, like: Inputs, factor: float) -> bool:
        """Compare both ways on random values, with ``factor`` for each number that is not zero."""
        if _library() is None or not (like.state or self._kind is torch.optim.SGD):
            return False
        generator = np.random.default_rng(0)

        def drawn() -> torch.Tensor:
            return torch.from_numpy(generator.random(TRIED, np.float32))

        state = {
            name: drawn() if is_elementwise(name, value) else value
            for name, value in like.state.items()
        }
        if "step" in state:  # Later the bias corrections are 1, which nothing rounds.
            state["step"] = state["step"] * 0 + 1
        numbers = (name for name in NUMBERS if like.group.get(name))
        group = {**like.group, **dict.fromkeys(numbers, factor), "betas": (factor, factor)}
        inputs, out = Inputs(drawn() - 0.5, drawn() - 0.5, state, group), drawn()
        self._loop(inputs, 1.0, out)
        self.in_place([copy := inputs.copied()], 1.0)
        return torch.equal(copy.weights, out)

    def _loop(self, inputs: Inputs, scale: float, out: torch.Tensor) -> None:
        x, g, state, group = inputs
        lr, decay = group["lr"], group["weight_decay"]
        scale = -scale if group.get("maximize") else scale
        if self._kind is torch.optim.SGD:
            momentum = group["momentum"]
            buffer = state.get("momentum_buffer") if momentum else None
            how = momentum, 1 - group["dampening"], group["nesterov"], lr
            _run("sgd", out, x, g, buffer)(scale, decay, *how)
            return
        kept, (beta1, beta2), step = 1.0, group["betas"], float(state["step"] + 1)
        if group.get("decoupled_weight_decay", self._kind is torch.optim.AdamW):
            kept, decay = 1 - lr * decay, 0
        largest = state["max_exp_avg_sq"] if group["amsgrad"] else None
        _run("variance", out, x, g, state["exp_avg_sq"], largest)(scale, decay, beta2, 1 - beta2)
        how = 1 - beta1, (1 - beta2**step) ** 0.5, group["eps"], lr / (1 - beta1**step)
        _run("adam", out.sqrt_(), x, g, state["exp_avg"])(scale, decay, kept, *how)


def _run(name: str, out: torch.Tensor, *tensors: torch.Tensor | None) -> Callable[..., object]:
    """The loop of that name on these tensors; call it with its numbers."""
    loop, size = getattr(_library(), f"gossip_{name}"), ctypes.c_long(out.numel())
    pointers = [None if one is None else ctypes.c_void_p(one.data_ptr()) for one in (out, *tensors)]
    return lambda *numbers: loop(size, *pointers, *map(ctypes.c_float, numbers))


@cache
def _library() -> ctypes.CDLL | None:
    library = compiled.load(Path(compiled.__file__).with_name("steps.c"))
    return library if library is not None and library.gossip_usable() else None

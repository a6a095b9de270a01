"""Computes ŷ = step(x, c·g) to the bit, and leaves the optimizer as it is.

In general the optimizer's own code steps copies of the weights and of their state. On the CPU these
copies and passes take time from backward. There the loops of ``buffer/steps.c`` compute ŷ straight
from the originals, if a trial has shown that they give the bits of the installed PyTorch. One call
of a loop handles all tensors of a bucket.
"""

from __future__ import annotations

import ctypes
import inspect
import math
from array import array
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from gossip_hvd.buffer import compiled
from gossip_hvd.torch.core.device.tensor_memory import flat
from gossip_hvd.torch.core.operations.precision import host_float64

TRIED = 1021
"""Values of a trial: many vectors of the processor, and a remainder."""

NUMBERS, FACTORS = ("lr", "weight_decay", "momentum", "dampening", "eps"), (0.3, 0.7)
"""With these values every rounding shows in the result; ``lerp`` has another form above 0.5."""

NUMBER = int, float

BLOCK = 1 << 18
"""Values whose squares PyTorch may sum in float32; a longer sum would hide a common factor."""

Place = tuple[int, int, int]
"""Some values of a parameter: the index of the first, their number, and their index in a bucket."""


class Inputs(NamedTuple):
    """A parameter and all that its step reads; the tensors have one dtype, order and no gaps."""

    weights: torch.Tensor
    gradient: torch.Tensor
    state: dict[str, Any]
    group: Mapping[str, Any]

    def sliced(self, first: int, count: int) -> Inputs:
        """Return flat views of some of the values."""
        where = slice(first, first + count)
        state = {
            name: flat(value)[where] if is_elementwise(name, value) else value
            for name, value in self.state.items()
        }
        return Inputs(flat(self.weights)[where], flat(self.gradient)[where], state, self.group)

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

    def write(
        self, pieces: Sequence[tuple[Inputs, Place]], scale: float, out: torch.Tensor
    ) -> None:
        """Write ŷ of each piece to its place in a flat tensor on the host, whose rest is zero."""
        alike: dict[Hashable, list[tuple[Inputs, Place]]] = defaultdict(list)
        for piece in pieces:
            _, _, state, group = piece[0]
            alike[id(group), len(state), float(state.get("step", 0))].append(piece)
        looped, others = [], []
        for some in alike.values():
            if self.is_compiled(some[0][0]):
                looped.append(some)
            else:
                others += some
        if looped:
            self._loop(looped, scale, out)
        if others:
            copies = [
                one.sliced(first, n).copied(out[at : at + n]) for one, (first, n, at) in others
            ]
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
        weights, _, state, group = inputs
        if not weights.is_cpu or weights.dtype != torch.float32:
            return False
        # Schedules change numbers; which operations run depends only on which are zero.
        switches = [name for name, value in group.items() if isinstance(value, NUMBER) and value]
        kept = [name for name, value in state.items() if value is not None]
        key = *switches, *kept, *map(type, group.values()), *map(type, group.get("betas", ()))
        if key not in self._exact:
            self._exact[key] = all(self._trial(inputs, factor) for factor in FACTORS)
        return self._exact[key]

    def _trial(self, like: Inputs, factor: float) -> bool:
        """Compare both ways on random values, with ``factor`` for each number that is not zero."""
        if _library() is None or not (like.state or self._kind is torch.optim.SGD):
            return False
        options = [*like.group.values(), *like.group.get("betas", ())]
        if any(isinstance(value, torch.Tensor) for value in options):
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
        self._loop([[(inputs, (0, TRIED, 0))]], 1.0, out)
        self.in_place([copy := inputs.copied()], 1.0)
        return torch.equal(copy.weights, out)

    def _loop(
        self, runs: Sequence[Sequence[tuple[Inputs, Place]]], scale: float, out: torch.Tensor
    ) -> None:
        """Run the C loops; the pieces of a run have one parameter group and count of steps."""
        after_root = []
        for pieces in runs:
            _, _, state, group = pieces[0][0]
            lr, decay = group["lr"], group["weight_decay"]
            c = -scale if group.get("maximize") else scale
            if self._kind is torch.optim.SGD:
                how = group["momentum"], 1 - group["dampening"], group["nesterov"], lr
                _run("sgd", _table(pieces, out, ["momentum_buffer"]), c, decay, *how)
                continue
            kept, (beta1, beta2), step = 1.0, group["betas"], float(state["step"]) + 1
            if group.get("decoupled_weight_decay", self._kind is torch.optim.AdamW):
                kept, decay = 1 - lr * decay, 0
            moments = ["exp_avg", "exp_avg_sq", "max_exp_avg_sq"][: 3 if group["amsgrad"] else 2]
            table = _table(pieces, out, moments)
            _run("variance", table, c, decay, beta2, 1 - beta2, group["amsgrad"])
            how = 1 - beta1, (1 - beta2**step) ** 0.5, group["eps"], lr / (1 - beta1**step)
            after_root.append((table, c, decay, kept, *how))
        if after_root:
            out.sqrt_()
        for arguments in after_root:
            _run("adam", *arguments)


def _table(
    pieces: Sequence[tuple[Inputs, Place]], out: torch.Tensor, moments: Sequence[str]
) -> array[int]:
    """Return a ``Piece`` of ``steps.c`` for each piece, with these entries of its state."""
    start, unused, words = out.data_ptr(), [0] * (3 - len(moments)), []
    for (x, g, state, _), (first, count, at) in pieces:
        words += [count, first, start + 4 * at, x.data_ptr(), g.data_ptr()]
        for name in moments:  # Only SGD may lack its state.
            is_missing = name == "momentum_buffer" and state.get(name) is None
            words.append(0 if is_missing else state[name].data_ptr())
        words += unused
    return array("L", words)


def _run(name: str, table: array[int], *numbers: float) -> None:
    address, words = table.buffer_info()
    loop = getattr(_library(), f"gossip_{name}")
    loop(ctypes.c_long(words // 8), ctypes.c_void_p(address), *map(ctypes.c_float, numbers))


def host_norms(gradients: Sequence[torch.Tensor]) -> list[float]:
    """Return the norms of dense gradients on the CPU, or on a device without streams."""
    library = _library()
    sizes = [
        g.numel() if library and g.is_cpu and g.dtype is torch.float32 and g.is_contiguous() else 0
        for g in gradients
    ]
    squares = array("d", sizes)
    if library:
        tables = array("L", map(torch.Tensor.data_ptr, gradients)), array("L", sizes), squares
        addresses = [ctypes.c_void_p(table.buffer_info()[0]) for table in tables]
        library.gossip_squares(ctypes.c_long(len(sizes)), *addresses)
    rows = zip(gradients, sizes, squares, strict=True)
    return [math.sqrt(square if size else _square(g).item()) for g, size, square in rows]


def _square(gradient: torch.Tensor) -> torch.Tensor:
    """Return the squared norm, as PyTorch computes it."""
    torch.get_num_threads()  # A new thread takes over this number, and so sums alike.
    values = gradient.detach()
    if values.numel() > BLOCK and values.is_contiguous():
        return host_float64(torch.stack([*map(_square, torch.split(values.view(-1), BLOCK))])).sum()
    if values.dtype == torch.float32 and values.is_contiguous():
        return torch.dot(line := values.view(-1), line)  # several times as fast
    wide = torch.promote_types(values.dtype, torch.float32)
    return host_float64(torch.linalg.vector_norm(values, dtype=wide)).square()


@cache
def _library() -> ctypes.CDLL | None:
    library = compiled.load(Path(compiled.__file__).with_name("steps.c"))
    return library if library is not None and library.gossip_usable() else None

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
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any, NamedTuple

import numpy as np
import torch

from gossip_hvd.buffer import compiled
from gossip_hvd.torch.core.device.tensor_memory import flat
from gossip_hvd.torch.core.operations.precision import host_float64

TRIED = 1021
"""Values of a trial: many vectors of the processor, and a remainder."""

VECTOR = 16
"""A fused kernel rounds otherwise in a tensor's last values, which fill no vector of this size."""

NUMBERS, FACTORS = ("lr", "weight_decay", "momentum", "dampening", "eps"), (0.3, 0.7)
"""With these values every rounding shows in the result; ``lerp`` has another form above 0.5."""

NUMBER = int, float

BLOCK = 1 << 18
"""Values whose squares PyTorch may sum in float32; a longer sum would hide a common factor."""

TINY, HIDES_TINY = 2.0**-126, 2.0**-37
"""MKL takes up to forty times as long for the root of a number below the first, such as the second
moment of an embedding's unused row. Adding that root to the second number changes no bit."""

Place = tuple[int, int, int]
"""Some values of a parameter: the index of the first, their number, and their index in a bucket."""

Gradients = Mapping[int, torch.Tensor]
"""By field, a gradient that lies in memory as its parameter does."""


class Trained(NamedTuple):
    """A parameter, its state and its group; the tensors have one dtype, order and no gaps."""

    weights: torch.Tensor
    state: dict[str, Any]
    group: Mapping[str, Any]

    def inputs(self, gradient: torch.Tensor, first: int, count: int) -> Inputs:
        """Return flat views of some of the values, and of their gradient."""
        where = slice(first, first + count)
        state = {
            name: flat(value)[where] if is_elementwise(name, value) else value
            for name, value in self.state.items()
        }
        return Inputs(flat(self.weights)[where], flat(gradient)[where], state, self.group)


class Inputs(NamedTuple):
    """Some values of a parameter, and all that their step reads."""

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
                alike[value.dtype, value.device].append((state, name))
    for entries in alike.values():
        entries.sort(key=lambda entry: entry[1] == "step")  # Counts would misalign the others.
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


@dataclass
class Run:
    """Parameters of a bucket with one group, kind of state and count of steps, and their places."""

    places: dict[int, Place]
    trained: list[Trained]

    @cached_property
    def table(self) -> bytes:
        """A ``Piece`` of ``steps.c`` for each parameter."""
        words = array("L")
        for place, (x, state, _) in zip(self.places.values(), self.trained, strict=True):
            first, count, at = place
            momentum = state.get("exp_avg", state.get("momentum_buffer"))
            tensors = x, momentum, state.get("exp_avg_sq"), state.get("max_exp_avg_sq")
            words.extend([count, first, at, *(0 if t is None else t.data_ptr() for t in tensors)])
        return words.tobytes()

    @cached_property
    def _steps(self) -> list[Any]:
        return [_view_of_count(one.state.get("step", 0)) for one in self.trained]

    def has_equal_steps(self) -> bool:
        """Return whether the counts are still equal; that of an unused parameter lags."""
        return len({*map(float, self._steps)}) == 1


def runs_of(places: Mapping[int, Place], trained: Mapping[int, Trained]) -> list[Run]:
    """Divide the fields of a bucket into runs, each of which needs one call of a loop."""
    runs: dict[Hashable, Run] = defaultdict(lambda: Run({}, []))
    for field, place in places.items():
        _, state, group = trained[field]
        run = runs[id(group), _names_in(state), float(state.get("step", 0))]
        run.places[field] = place
        run.trained.append(trained[field])
    return [*runs.values()]


def _view_of_count(count: Any) -> Any:
    """Return a count's NumPy view if it has one, since reading a tensor gives up the GIL."""
    is_plain = type(count) is torch.Tensor and count.is_cpu and count.dtype is torch.float32
    return count.detach().numpy().reshape(()) if is_plain else count


def _names_in(state: Mapping[str, Any]) -> frozenset[str]:
    return frozenset([name for name, value in state.items() if value is not None])


class PredictedStep:
    """The step of one class of optimizer: SGD, Adam or AdamW."""

    def __init__(self, kind: type[torch.optim.Optimizer]) -> None:
        self._kind, self._exact = kind, dict[Hashable, bool]()

    def write(
        self, runs: Sequence[Run], gradients: Gradients, scale: float, out: torch.Tensor
    ) -> None:
        """Write ŷ of each field to its place in a flat tensor on the host, whose rest is zero."""
        looped, others = [], list[tuple[tuple[int, Place], Trained]]()
        for run in runs:
            if self.is_compiled(run.trained[0]):
                looped.append(run)
            else:
                others += zip(run.places.items(), run.trained, strict=True)
        self._loop(looped, gradients, scale, out)
        if others:
            copies = [
                one.inputs(gradients[i], first, count).copied(out[at : at + count])
                for (i, (first, count, at)), one in others
            ]
            self.in_place(copies, scale)

    def stepped(self, copies: Sequence[Inputs], scale: float) -> torch.Tensor:
        """Return the weights of these copies after a step, end to end; the copies may change."""
        runs, size = [], 0
        for i, (weights, _, state, group) in enumerate(copies):
            runs.append(Run({i: (0, weights.numel(), size)}, [Trained(weights, state, group)]))
            size += weights.numel()
        if not all(self.is_compiled(run.trained[0]) for run in runs):
            self.in_place(copies, scale)
            return torch.cat([one.weights for one in copies])
        out = copies[0].weights.new_empty(size)
        self._loop(runs, {i: one.gradient for i, one in enumerate(copies)}, scale, out)
        return out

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

    def is_compiled(self, trained: Trained) -> bool:
        """Whether the C loops give the optimizer's bits for this parameter."""
        weights, state, group = trained
        if not weights.is_cpu or weights.dtype != torch.float32:
            return False
        # Schedules change numbers; which operations run depends only on which are zero.
        switches = [name for name, value in group.items() if isinstance(value, NUMBER) and value]
        kinds = map(type, [*group.values(), *group.get("betas", ())])
        key = _names_in(state), *switches, *kinds
        if key not in self._exact:
            self._exact[key] = all(self._trial(trained, factor) for factor in FACTORS)
        return self._exact[key]

    def _trial(self, like: Trained, factor: float) -> bool:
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
        trained, gradient, out = Trained(drawn() - 0.5, state, group), drawn() - 0.5, drawn()
        # The optimizer comes first: it raises if the state lacks a tensor that the loop would read.
        self.in_place([copy := trained.inputs(gradient, 0, TRIED).copied()], 1.0)
        self._loop([Run({0: (0, TRIED, 0)}, [trained])], {0: gradient}, 1.0, out)
        return torch.equal(copy.weights, out)

    def _loop(
        self, runs: Sequence[Run], gradients: Gradients, scale: float, out: torch.Tensor
    ) -> None:
        """Run the C loops."""
        after_root, fused = [], []
        for run in runs:
            _, state, group = run.trained[0]
            addresses = addresses_of(map(gradients.__getitem__, run.places))
            bucket = len(run.trained), run.table, addresses, out.data_ptr()
            lr, decay = group["lr"], group["weight_decay"]
            c = -scale if group.get("maximize") else scale
            if self._kind is torch.optim.SGD:
                how = group["momentum"], 1 - group["dampening"], group["nesterov"], lr
                _library().gossip_sgd(*bucket, c, decay, *how)
                continue
            kept, (beta1, beta2), step = 1.0, group["betas"], float(state["step"]) + 1
            if group.get("decoupled_weight_decay", self._kind is torch.optim.AdamW):
                kept, decay = 1 - lr * decay, 0
            bias2 = (1 - beta2**step) ** 0.5
            least = TINY if group["eps"] * bias2 >= HIDES_TINY else 0
            variance = *bucket, c, decay, beta2, 1 - beta2, group["amsgrad"], least
            how = 1 - beta1, bias2, group["eps"], lr / (1 - beta1**step)
            if group.get("fused"):
                fused.append((*variance, kept, *how))
            else:
                _library().gossip_variance(*variance)
                after_root.append((*bucket, c, decay, kept, *how))
        if after_root:
            out.sqrt_()
        for arguments in after_root:
            _library().gossip_adam(*arguments)
        for of_fused in fused:  # The root above is taken of all places.
            _library().gossip_fused_adam(*of_fused)
        if remainders := [copy for run in runs for copy in _remainders(run, gradients, out)]:
            self.in_place(remainders, scale)


def _remainders(run: Run, gradients: Gradients, out: torch.Tensor) -> Iterator[Inputs]:
    """Yield copies of the values that the loops do not round as a fused kernel does."""
    if not run.trained[0].group.get("fused"):
        return
    for (i, (first, count, at)), one in zip(run.places.items(), run.trained, strict=True):
        if left := count % VECTOR:
            inputs = one.inputs(gradients[i], first + count - left, left)
            yield inputs.copied(out[at + count - left : at + count])


def addresses_of(tensors: Iterable[torch.Tensor]) -> bytes:
    """Return the tensors' addresses as an array for C."""
    return array("L", map(torch.Tensor.data_ptr, tensors)).tobytes()


def host_norms(gradients: Sequence[torch.Tensor]) -> list[float]:
    """Return the norms of dense gradients on the CPU, or on a device without streams."""
    library = _library()
    sizes = [
        g.numel() if library and g.is_cpu and g.dtype is torch.float32 and g.is_contiguous() else 0
        for g in gradients
    ]
    squares = array("d", sizes)
    if library:
        counts, (results, _) = array("L", sizes).tobytes(), squares.buffer_info()
        library.gossip_squares(len(sizes), addresses_of(gradients), counts, results)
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
def _library() -> Any:
    """Return the compiled loops; None if this processor has no fused multiply-add."""
    library = compiled.library()
    if not library.gossip_usable():
        return None
    arrays = [ctypes.c_long, *[ctypes.c_void_p] * 3]
    floats = {"sgd": 6, "variance": 6, "adam": 7, "fused_adam": 11, "squares": 0}
    for name, numbers in floats.items():
        getattr(library, f"gossip_{name}").argtypes = arrays + [ctypes.c_float] * numbers
    return library

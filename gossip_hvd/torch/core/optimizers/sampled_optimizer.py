"""Runs an optimizer's own step on copies of a few sampled values, with their real state and groups.

The copies are on the host, in float64. They are all that the step can reach, since a class whose
step uses other parts of the program is not given to this module.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.torch.core.operations.dtensors import local
from gossip_hvd.torch.core.operations.precision import host_float64
from gossip_hvd.torch.core.optimizers.sandbox import is_plain, is_stock, stand_in, unnoticed

HOOKS = "_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"
"""The step of a base class calls these."""

KERNELS = "fused", "foreach", "capturable"
"""Options of PyTorch's optimizers that choose kernels, and change no step."""

MATRIX_ROWS = 8
"""The sample of a matrix is a matrix too, since LARS and others treat vectors otherwise."""


class SampledOptimizer:
    """A ``Trial`` with the weights and the state that the optimizer has now.

    Args:
        optimizer: is only read, without a wait for its device; the first trial copies once.
        parameters: the sampled ones that take part, by their rows.
        places: in each row, flat indices into this rank's shard.

    Raises:
        TypeError: if a parameter's state is neither elementwise nor plain numbers.
    """

    def __init__(
        self, optimizer: Optimizer, parameters: Mapping[int, torch.Tensor], places: Array
    ) -> None:
        self._kind = type(optimizer)
        self._is_stock = is_stock(self._kind)
        self._attributes = {k: v for k, v in vars(optimizer).items() if is_plain(v, type)}
        self._attributes["defaults"] = dict(getattr(optimizer, "defaults", {}))
        rows = {id(p): row for row, p in parameters.items()}
        self._groups = [
            (self._options(group), members)
            for group in optimizer.param_groups
            if (members := [rows[id(p)] for p in group["params"] if id(p) in rows])
        ]
        indices = torch.from_numpy(places).to(
            local(next(iter(parameters.values()))).device, non_blocking=True
        )
        self._states = {
            row: _sampled_state(p, optimizer.state.get(p, {}), indices[row])
            for row, p in parameters.items()
        }
        self._is_on_host = False

    def _options(self, group: Mapping[str, Any]) -> dict[str, Any]:
        options = {key: tuple(v) if isinstance(v, list) else v for key, v in group.items()}
        options |= {key: v.item() for key, v in group.items() if _is_scalar(v)}
        options |= {key: False for key in KERNELS if self._is_stock and key in options}
        return {key: value for key, value in options.items() if is_plain(value, type)}

    def __call__(self, gradients: Sequence[Array], history_scale: float) -> Array:
        """See ``Trial``."""
        if not self._is_on_host:
            _move_to_host([*self._states.values()])
            self._is_on_host = True
        step, parameters = self._stand_in(history_scale)
        changes = np.zeros(gradients[0].shape)
        with nullcontext() if self._is_stock else unnoticed(torch.device("cpu")), torch.no_grad():
            for gradient in gradients:
                for row, parameter in parameters.items():
                    parameter.grad = torch.tensor(gradient[row], device="cpu").view_as(parameter)
                    changes[row] = -parameter.detach().numpy().ravel()
                step()
        for row, parameter in parameters.items():
            changes[row] += parameter.detach().numpy().ravel()
        return changes

    def _stand_in(self, history_scale: float) -> tuple[Callable[[], Any], dict[int, torch.Tensor]]:
        """Return the step of copies of everything, and their parameters by their rows."""
        parameters, states = {}, {}
        for row, sampled in self._states.items():
            parameters[row] = sampled[None].clone().requires_grad_()
            states[parameters[row]] = {
                key: _scaled(value, history_scale)
                for key, value in sampled.items()
                if key is not None
            }
        groups = [
            options | {"params": [parameters[row] for row in rows]}
            for options, rows in self._groups
        ]
        attributes = self._attributes | {name: OrderedDict() for name in HOOKS}
        return stand_in(self._kind, attributes, states, groups), parameters


def _scaled(value: Any, scale: float) -> Any:
    """Return a copy of an entry of the state; only an elementwise one is multiplied."""
    if not isinstance(value, torch.Tensor):
        return value
    return value * (1 if _is_scalar(value) else scale)


def _sampled_state(
    parameter: torch.Tensor, state: Mapping[str, Any], places: torch.Tensor
) -> dict[Any, Any]:
    """Return a parameter's state at these places, with the weights under the key None."""
    shape = (MATRIX_ROWS, -1) if parameter.dim() > 1 else (-1,)
    found: dict[Any, Any] = {}
    for key, value in (*state.items(), (None, parameter)):
        if is_plain(value, type):
            found[key] = value
        elif _is_scalar(value):
            found[key] = value.detach().clone()
        elif getattr(value, "shape", None) == parameter.shape and value.is_floating_point():
            values = local(value).detach().reshape(-1)
            found[key] = values.index_select(0, places.to(values.device)).view(shape)
        else:
            raise TypeError(f"its state {key!r} does not have one value for each weight")
    return found


def _move_to_host(states: Sequence[dict[Any, Any]]) -> None:
    """Replace all tensors by copies in float64, with one transfer from each device."""
    entries: dict[torch.device, list[tuple[dict[Any, Any], Any]]] = defaultdict(list)
    for state in states:
        for key, value in state.items():
            if isinstance(value, torch.Tensor):
                entries[value.device].append((state, key))
    for of_device in entries.values():
        tensors = [state[key].detach().reshape(-1) for state, key in of_device]
        copies = torch.split(host_float64(torch.cat(tensors)), [*map(len, tensors)])
        for (state, key), copy in zip(of_device, copies, strict=True):
            state[key] = copy.view(state[key].shape)


def _is_scalar(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.numel() == 1

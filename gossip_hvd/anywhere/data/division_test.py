"""Tests on a batch whether machines may divide its rows, before they train on any.

They may if the weighted sum of the parts' gradients is the gradient of the whole batch:

    Σₖ (nₖ / n) ∇L(part k) = ∇L(batch) ,      where n counts rows, or labels

The program's loss is computed without dropout, and the model is then put back as it was.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from gossip_hvd.anywhere.data.random_state import seeded
from gossip_hvd.torch.core.operations.dtensors import is_dtensor
from gossip_hvd.torch.core.operations.precision import host_float64

VALUES_OF_TENSOR = 4096
"""About so many values of each gradient are compared."""

TOLERANCE, TOLERANCE_IN_16_BITS = 0.01, 0.05
"""The relative error that rounding explains. Where only losses can be compared, a tenth counts."""


class Loss(NamedTuple):
    """A program's loss.

    Attributes:
        model: which it trains, without DDP.
        of_batch: returns the loss of some rows, given these, their whole batch and their weight in
            it; None if the program skips them.
        has_16_bits: whether it computes in mixed precision.
    """

    model: torch.nn.Module
    of_batch: Callable[[Any, Any, float], torch.Tensor | None]
    has_16_bits: bool = False


def error_of_division(loss: Loss, batch: Any, parts: Sequence[tuple[Any, float]]) -> float:
    """Return the relative error of the parts' gradient; 0 if rounding explains it.

    Args:
        loss: the program's.
        batch: all rows.
        parts: the batch of each, and its weight.
    """
    samples = [(_sample_of_gradient(loss, part, batch, w), w) for part, w in parts if w]
    whole = _sample_of_gradient(loss, batch, batch, 1.0)
    found = [weight * sample for sample, weight in samples if sample is not None]
    if whole is None or len(found) < len(samples) or not whole.norm() > 0:
        return 0.0  # The program skips this batch.
    error = float((sum(found) - whole).norm() / whole.norm())
    is_coarse = loss.has_16_bits or any(p.element_size() < 4 for p in loss.model.parameters())
    tolerance = TOLERANCE_IN_16_BITS if is_coarse else TOLERANCE
    return error if error > (tolerance if len(whole) > 1 else tolerance / 10) else 0.0


def _sample_of_gradient(loss: Loss, rows: Any, batch: Any, weight: float) -> torch.Tensor | None:
    """Return some values of the gradient, or the loss if only ``backward`` can give a gradient."""
    trained = [p for p in loss.model.parameters() if p.requires_grad]
    is_sharded = any(map(is_dtensor, trained))
    with in_evaluation_and_unchanged(loss.model), seeded(), torch.set_grad_enabled(not is_sharded):
        value = loss.of_batch(rows, batch, weight)
        if value is None:
            return None
        gradients: Sequence[torch.Tensor | None] = ()
        with suppress(RuntimeError):  # The model is sharded, or has reentrant checkpoints.
            gradients = torch.autograd.grad(value.sum(), trained, allow_unused=True)
        if any(one is not None for one in gradients):
            return torch.cat([*map(_some_values, gradients, trained)])
        return host_float64(value.detach().sum().reshape(1))


def _some_values(gradient: torch.Tensor | None, parameter: torch.Tensor) -> torch.Tensor:
    flat = (torch.zeros_like(parameter) if gradient is None else gradient.to_dense()).reshape(-1)
    some = flat[:: len(flat) // VALUES_OF_TENSOR | 1]  # An odd stride meets all columns.
    return host_float64(some.real if some.is_complex() else some)


@contextmanager
def in_evaluation_and_unchanged(model: torch.nn.Module) -> Iterator[None]:
    """Within it only batch norm trains, and the model stays ``unchanged``."""
    with unchanged(model):
        for module in model.modules():
            vars(module)["training"] = module.training and isinstance(module, _BatchNorm)
        yield


@contextmanager
def unchanged(model: torch.nn.Module) -> Iterator[None]:
    """Within it, all modules have copies of their attributes and buffers."""
    before = {module: dict(vars(module)) for module in model.modules()}
    try:
        for module, attributes in before.items():
            own = {name: _copy_of(v) for name, v in attributes.items() if not name.startswith("_")}
            buffers = {name: _copy_of(v) for name, v in module._buffers.items()}
            vars(module).update(own, _buffers=buffers)
        yield
    finally:
        for module, attributes in before.items():
            vars(module).clear()
            vars(module).update(attributes)


def _copy_of(value: Any) -> Any:
    if type(value) is torch.Tensor and not value.requires_grad:
        return value.clone()
    return copy.copy(value) if isinstance(value, list | dict | set | deque) else value

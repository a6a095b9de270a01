"""The local steps of all nodes at once, as functions of the arrays by name."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import copy
from functools import partial

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.numpy_compat import reshaped_view
from gossip_hvd.engine.lr_correction.history import Trial
from gossip_hvd.engine.lr_correction.response import LINEAR, NORMALIZED
from gossip_hvd.methods.plan import GRADIENTS, MOMENTUM, VARIANCE, WEIGHTS

BLOCK = 1 << 16
"""Elements that are changed at a time, so that they stay in the processor's cache."""


class Optimizer:
    """An optimizer with its options.

    Attributes:
        name: that by which methods know it.
        slots: the arrays that it needs beside the weights.
        momentum: μ or β₁.
        response: how its step depends on the size of the gradient.
        lr_factor: by which ``lr_correction`` has multiplied the rate that ``step`` is given.
    """

    name = ""
    slots: tuple[str, ...] = ()
    momentum = 0.0
    response = LINEAR
    lr_factor = 1.0

    def step(self, arrays: Mapping[str, Array], rate: float) -> None:
        """Change the weights in place.

        Args:
            arrays: weights and ``slots`` of all nodes, each of shape (nodes, elements).
            rate: the learning rate γ.
        """
        raise NotImplementedError

    def trial(self, arrays: Mapping[str, Array], columns: Array) -> Trial | None:
        """Return what steps these columns of all nodes' arrays once more; None if nothing can.

        Its rows are those of ``columns``, for one node after the other.
        """
        return None


class SGD(Optimizer):
    """v ← μ v + g ; x ← x − γ v.

    Args:
        momentum: μ.
    """

    name = "SGD"
    slots = (GRADIENTS, MOMENTUM)

    def __init__(self, momentum: float = 0.9) -> None:
        self.momentum, self._momentum = momentum, np.float32(momentum)

    def step(self, arrays: Mapping[str, Array], rate: float) -> None:
        """See ``Optimizer.step``."""
        gamma = np.float32(rate)
        for x, g, v in _blocks(arrays, WEIGHTS, *self.slots):
            v *= self._momentum
            v += g
            x -= gamma * v


class Adam(Optimizer):
    """m ← β₁ m + (1 − β₁) g ; s ← β₂ s + (1 − β₂) g² ; x ← x − γ m̂ / (√ŝ + ε), with m̂, ŝ unbiased.

    Args:
        beta1: β₁.
        beta2: β₂.
        epsilon: ε.
        steps: those that it has taken before.
    """

    name = "Adam"
    slots = (GRADIENTS, MOMENTUM, VARIANCE)
    response = NORMALIZED

    def __init__(
        self, beta1: float = 0.9, beta2: float = 0.999, epsilon: float = 1e-8, steps: int = 0
    ) -> None:
        self._betas, self._epsilon, self._steps = (beta1, beta2), np.float32(epsilon), steps
        self.momentum = beta1

    def step(self, arrays: Mapping[str, Array], rate: float) -> None:
        """See ``Optimizer.step``."""
        self._steps += 1
        first, second = self._betas
        gamma = np.float32(rate / (1 - first**self._steps))
        unbiased = np.float32(1 / (1 - second**self._steps))
        for x, g, m, s in _blocks(arrays, WEIGHTS, *self.slots):
            m *= np.float32(first)
            m += np.float32(1 - first) * g
            s *= np.float32(second)
            s += np.float32(1 - second) * g * g
            x -= gamma * m / (np.sqrt(unbiased * s) + self._epsilon)

    def trial(self, arrays: Mapping[str, Array], columns: Array) -> Trial:
        """See ``Optimizer.trial``."""
        state = {name: arrays[name][:, columns] for name in (MOMENTUM, VARIANCE)}
        return partial(self._last_change, state)

    def _last_change(
        self, state: Mapping[str, Array], gradients: Sequence[Array], history_scale: float
    ) -> Array:
        shape, optimizer = gradients[0].shape, copy(self)
        arrays = {
            name: history_scale * np.array(values, np.float64, order="C").reshape(shape)
            for name, values in state.items()
        }
        for gradient in gradients:
            arrays |= {WEIGHTS: np.zeros(shape), GRADIENTS: np.ascontiguousarray(gradient)}
            optimizer.step(arrays, 1.0)
        return arrays[WEIGHTS]


class AdamW(Adam):
    """x ← (1 − γ λ) x, then Adam's step; λ is PyTorch's default."""

    name = "AdamW"
    weight_decay = 0.01

    def step(self, arrays: Mapping[str, Array], rate: float) -> None:
        """See ``Optimizer.step``."""
        arrays[WEIGHTS][...] *= np.float32(1 - rate * (self.weight_decay / self.lr_factor))
        super().step(arrays, rate)


def _blocks(arrays: Mapping[str, Array], *names: str) -> Iterator[list[Array]]:
    """The same elements of several arrays, some at a time."""
    flat = [reshaped_view(arrays[name], -1) for name in names]
    for start in range(0, flat[0].size, BLOCK):
        yield [array[start : start + BLOCK] for array in flat]


OPTIMIZERS: dict[str, Callable[..., Optimizer]] = {"sgd": SGD, "adam": Adam, "adamw": AdamW}
"""By the name on the command line."""

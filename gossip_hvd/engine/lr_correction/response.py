"""Finds out how an optimizer's step depends on its gradient, its learning rate and its decay.

No optimizer is known by name. An adapter supplies a ``Trainer``, which trains one small tensor with
a new optimizer of the user's class and options, and the functions here compare some such runs. Each
row of that tensor gets gradients of another size, since an ε makes Adam or Adagrad act like SGD on
small gradients.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import numpy as np

from gossip_hvd.buffer.mixing import Array

GRADIENT_SIZES = 10.0 ** np.arange(-7, 0)
"""The absolute value of the gradient in each row of the small tensor."""

COLUMNS = 16

STEPS = 8
"""Steps of a run; RAdam begins to normalize in its sixth."""

RATES, DECAY = np.full(STEPS, 0.01), 0.01
"""The learning rates of a run, and its weight decay if it has one."""

FIXED_LENGTH = 0.85
"""A step has a fixed length if random gradients leave it so long, against a constant gradient.
They shorten Adam's step to less than half, and NAdam's, whose momentum is low at first, less."""


class Trainer(Protocol):
    """Trains a float32 tensor with a new optimizer, and returns its values after each step."""

    def __call__(self, weights: Array, gradients: Array, rates: Array, decay: float) -> Array:
        """The first axis of ``gradients``, ``rates`` and the result counts the steps."""


@dataclass(frozen=True)
class StepResponse:
    """How an optimizer's step of one tensor depends on the gradient g.

    Attributes:
        normalization: for each of ``GRADIENT_SIZES``, the exponent p in |step| ∝ |g| / |g|ᵖ. It is
            0 for SGD, and 1 for an optimizer that divides by the gradient's size.
        has_fixed_length: whether the optimizer normalizes its momentum, as Lion, Muon and LAMB do.
            The momentum is less noisy than the gradient, so such a step is shortened less.
    """

    normalization: tuple[float, ...]
    has_fixed_length: bool = False

    @property
    def is_linear(self) -> bool:
        """Whether the step is proportional to the gradient, whatever its size."""
        return not any(self.normalization)

    def normalization_at(self, gradient_size: float) -> float:
        """Return p for gradients with this root mean square, which must be positive."""
        return float(np.interp(np.log(gradient_size), np.log(GRADIENT_SIZES), self.normalization))


LINEAR = StepResponse((0.0,) * len(GRADIENT_SIZES))
NORMALIZED = StepResponse((1.0,) * len(GRADIENT_SIZES))


def measure_response(train: Trainer) -> StepResponse:
    """Compare a step with those for doubled gradients, and for a constant one.

    Raises:
        ArithmeticError: if the optimizer takes no step, or one that is not finite.
    """
    weights, gradients = _start()
    constant = np.repeat(gradients[:1], STEPS, axis=0)
    plain, doubled, steady = (
        _last_step(train(weights, given, RATES, 0.0))
        for given in (gradients, 2 * gradients, constant)
    )
    lengths = np.linalg.norm([plain, doubled], axis=2)
    # A row whose step is rounded to zero counts like the whole tensor.
    lengths = np.where(lengths.all(axis=0), lengths, np.linalg.norm(lengths, axis=1, keepdims=True))
    exponents = 1 - np.log2(lengths[1] / lengths[0])
    normalization = tuple(exponents.clip(0, 1).round(1).tolist())
    is_fixed = np.linalg.norm(plain) > FIXED_LENGTH * np.linalg.norm(steady)
    if not (is_fixed and any(normalization)):
        return StepResponse(normalization)
    # Without momentum, as in RMSprop, the last step follows the last gradient whatever came before.
    turned = np.concatenate([-8 * constant[1:], constant[:1]])
    has_momentum = np.sum(_last_step(train(weights, turned, RATES, 0.0)) * steady) < 0
    return StepResponse(normalization, bool(has_momentum))


def step_follows_rate(train: Trainer) -> bool:
    """Return whether a learning rate that is doubled during a run gives about twice the step."""
    weights, gradients = _start()
    raised = np.append(RATES[0], 2 * RATES[1:])
    plain, doubled = (_last_step(train(weights, gradients, one, 0.0)) for one in (RATES, raised))
    return bool(1.7 < np.linalg.norm(doubled) / np.linalg.norm(plain) < 2.3)


def decay_follows_rate(train: Trainer) -> bool:
    """Return whether a corrected learning rate would make the weight decay too strong.

    It would for SGD and for decoupled decay, as in AdamW. Adam and LARS add the decay to the
    gradient and divide both by the gradient's size, so their decay needs the correction too.
    """
    weights, gradients = _start()

    def shrinkage(multiple: int) -> float:
        run = weights, multiple * gradients, multiple * RATES
        without, with_decay = train(*run, 0.0)[-1], train(*run, DECAY)[-1]
        return float(np.sum((without - with_decay) * weights))

    return shrinkage(2) > 1.5 * shrinkage(1) > 0


def _start() -> tuple[Array, Array]:
    """Return the first weights, and the gradients of all steps."""
    shape = 1 + STEPS, len(GRADIENT_SIZES), COLUMNS
    signs = np.random.default_rng(0).choice([-1.0, 1.0], shape)
    # Zeros show the smallest steps. LARS, LAMB and weight decay need some weights that are not.
    weights = np.zeros(shape[1:], np.float32)
    weights[-1] = signs[0, -1] / 4
    return weights, (signs[1:] * GRADIENT_SIZES[:, None]).astype(np.float32)


def _last_step(weights: Array) -> Array:
    step: Array = weights[-1].astype(np.float64) - weights[-2]
    if not (np.isfinite(step).all() and step.any()):
        raise ArithmeticError("its step is zero or not finite")
    return step

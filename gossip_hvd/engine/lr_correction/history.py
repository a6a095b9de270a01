"""Measures how an optimizer's history, such as Adam's second moment S, shapes its present step.

An adapter supplies a ``Trial``, which runs the optimizer's own code on copies of the sampled
values, with their real state and options. The difference between the steps for g and for −g has
neither momentum nor weight decay in it. Divided by g, it is the *gain*, which is taken to be
∝ S^(−p/2). No optimizer is known by name, and neither is any entry of its state.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np

from gossip_hvd.buffer.mixing import Array

LINEAR_BELOW = 0.05
"""A smaller p is rounding."""

EXACT = 0.02
"""The relative error up to which a real step is the one that the trial has predicted."""


class Trial(Protocol):
    """Steps copies of the sampled values; all arrays have a row for each tensor."""

    def __call__(self, gradients: Sequence[Array], history_scale: float) -> Array:
        """Multiply the copied state, step once for each gradient, and return the last change.

        The row of a tensor that takes no part is zero.
        """


class History(NamedTuple):
    """What trials have shown of each tensor; NaN where they have shown nothing.

    Attributes:
        normalization: p, which is 0 for SGD and 1 for Adam, or less if its ε is large.
        renewal: the share of the present gradient in S; 1 if the optimizer remembers no sizes.
        forgetting: the share of S that a step forgets; not positive for Adagrad. It equals the
            renewal if S comes from gradients of the present size.
        by_gradient, by_rest: the two parts of the step for the present gradient.
    """

    normalization: Array
    renewal: Array
    forgetting: Array
    by_gradient: Array
    by_rest: Array


def measure_history(trial: Trial, gradient: Array, *, is_included: bool) -> History:
    """Run ten trial steps.

    Args:
        trial: of the optimizer.
        gradient: the sampled values that the optimizer steps with.
        is_included: whether the trial's state is from after that step, and not from before it.
    """

    def gain(multiple: float, history_scale: float = 1.0, before: Sequence[Array] = ()) -> Array:
        up, down = (trial([*before, s * multiple * gradient], history_scale) for s in (1, -1))
        found: Array = np.abs(up - down) / (2 * multiple)
        return found

    up, down = trial([gradient], 1.0), trial([-gradient], 1.0)
    by_gradient = (up - down) / 2
    with np.errstate(all="ignore"):
        plain = np.where(by_gradient != 0, np.abs(by_gradient), np.nan)
        p = _median(np.log2(gain(0.5, 0.25) / plain)).clip(0, 1).round(2)
        p[p < LINEAR_BELOW] = 0
        exponent = 2 / np.where(p > 0, p, np.nan)[:, None]
        shares = ((1 - (plain / gain(0.5)) ** exponent) / 0.75).clip(0, 1)
        if is_included:
            shares = (shares / (1 - shares)).clip(0, 1)
        forgotten = 1 - (plain / gain(1.0, before=[0 * gradient])) ** exponent
        is_known = np.isfinite(shares) & np.isfinite(exponent)
        renewal = np.where(is_known, shares, 0).sum(axis=1) / is_known.sum(axis=1)
        return History(p, renewal, _median(forgotten), by_gradient, (up + down) / 2)


def applied_multiples(
    history: History, steps: Array, weights: Array, epsilons: Sequence[float]
) -> Array:
    """Compare the real steps with the trial's, which cannot see clipping by the norm of all.

    Args:
        history: measured with the state from before the step.
        steps: the real changes of the sampled values, divided by the factor in use.
        weights: the sampled values.
        epsilons: the relative resolution of each tensor's dtype.

    Returns:
        For each tensor, the number by which the real step has multiplied its gradient. It is 1 if
        the step is as predicted or too small to tell, and NaN if no number explains it.
    """
    multiples = np.ones(len(steps))
    for row in np.flatnonzero(history.normalization < 1).tolist():
        by_gradient, length = history.by_gradient[row], np.linalg.norm(history.by_gradient[row])
        terms = np.column_stack([by_gradient, history.by_rest[row], weights[row]])
        if epsilons[row] * np.linalg.norm(weights[row]) > EXACT**2 * length:
            continue
        if np.linalg.norm(steps[row] - by_gradient - history.by_rest[row]) < EXACT * length:
            continue
        # The factor does not change decay, and may not change momentum, so both are fitted too.
        if np.linalg.norm(by_gradient - _fitted(terms[:, 1:], by_gradient)[1]) < 0.1 * length:
            continue
        (multiple, *_), fitted = _fitted(terms, steps[row])
        if np.linalg.norm(steps[row] - fitted) > EXACT * length:
            multiples[row] = np.nan
        elif 0 < multiple < 1 - EXACT:
            multiples[row] = multiple
    return multiples


def _fitted(terms: Array, values: Array) -> tuple[Array, Array]:
    """Return the coefficients of the columns that fit the values best, and that fit."""
    coefficients = np.linalg.lstsq(terms, values, rcond=None)[0]
    return coefficients, terms @ coefficients


def _median(values: Array) -> Array:
    """Return the median of each row's finite values; NaN if it has none."""
    is_finite = np.isfinite(values)
    ordered = np.sort(np.where(is_finite, values, np.nan), axis=1)  # NaN comes last.
    found: Array = ordered[np.arange(len(values)), is_finite.sum(axis=1) // 2]
    return found

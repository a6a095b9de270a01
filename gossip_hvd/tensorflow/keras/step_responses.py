"""Finds out how an optimizer of Keras steps, and how it clips, as ``lr_correction`` needs to know.

A new optimizer with the same configuration trains a small variable; ``lr_correction/response.py``
says with which gradients, and what follows from the steps.
"""

from __future__ import annotations

import weakref
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from gossip_hvd.adapter.model import Model
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.lr_correction.response import (
    LINEAR,
    StepResponse,
    Trainer,
    measure_response,
    step_follows_rate,
)
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.sandbox import Sandbox, class_of, plain_config
from gossip_hvd.tensorflow.keras.steps import outside_the_trace
from gossip_hvd.tensorflow.keras.unaveraged import step_of
from gossip_hvd.tensorflow.keras.versions import is_optimizer, is_stock

_responses: weakref.WeakKeyDictionary[Any, list[StepResponse]] = weakref.WeakKeyDictionary()

_of_configurations: dict[tuple[type, str], StepResponse] = {}
"""Keras's own classes get one dry run for each configuration."""


def stepping_optimizers(optimizer: Any) -> list[Any]:
    """Return the optimizers inside this one that hold no others; usually it is itself."""
    return [one for one in nested(optimizer) if len(nested(one)) == 1] or [optimizer]


def responses_of(optimizer: Any, model: Model) -> list[StepResponse]:
    """Return the response of each of its ``stepping_optimizers``; none if one is not known."""
    if not model.traits.has_local_steps:
        return []
    if optimizer not in _responses:
        _responses[optimizer] = []  # The dry run's own steps may ask again.
        _responses[optimizer] = _dry_runs(optimizer, model)
    known = _responses[optimizer]
    if model.factory.facts.responses != frozenset(known):  # A tape learns of its optimizer here.
        inner = stepping_optimizers(optimizer)
        name = type(inner[0] if len(inner) == 1 else optimizer).__name__
        model.factory.set_facts(replace(model.factory.facts, name=name, responses=frozenset(known)))
    return known


def clipping_limit(optimizer: Any) -> float | None:
    """Return the norm to which an optimizer clips all gradients, or each; None if it does not."""
    return getattr(optimizer, "global_clipnorm", None) or getattr(optimizer, "clipnorm", None)


def clipping_factors(optimizer: Any, own_squares: Array, square_of_all: float) -> Array:
    """Return what clipping multiplies some gradients by, from their squared norms and the total."""
    is_global = getattr(optimizer, "global_clipnorm", None)
    norms = np.sqrt(np.full_like(own_squares, square_of_all) if is_global else own_squares)
    limit = clipping_limit(optimizer)
    factors: Array = limit / np.maximum(norms, limit or 0)
    return factors


def _dry_runs(optimizer: Any, model: Model) -> list[StepResponse]:
    inner = stepping_optimizers(optimizer)
    # The user's own class may draw random numbers, which would change a job without the option.
    if not (model.traits.corrects_lr or all(map(is_stock, inner))):
        return []
    try:
        with outside_the_trace(), step_of(optimizer):
            return [*map(_dry_run, inner)]
    except Exception as error:  # The class is the user's, and may need more than a toy.
        cause = f"a trial on a small tensor gave {error!r}"
        model.cannot_correct_lr(type(optimizer).__name__, cause)
        return []


def _dry_run(optimizer: Any) -> StepResponse:
    if is_stock(optimizer) and is_optimizer(optimizer, "SGD"):
        return LINEAR
    train, key = Sandbox(optimizer), (class_of(optimizer), f"{plain_config(optimizer)}")
    if is_stock(optimizer):
        if key not in _of_configurations:
            _of_configurations[key] = measure_response(train)
        return _of_configurations[key]
    if not step_follows_rate(train):
        raise ValueError("its steps are not proportional to its learning rate")
    response = measure_response(train)
    if response.is_linear:
        enlarged = measure_response(partial(_with_large_gradients, train))
        if not enlarged.is_linear:
            raise ValueError("it normalizes only large gradients, or only after many steps")
    return response


def _with_large_gradients(
    train: Trainer, weights: Array, gradients: Array, rates: Array, decay: float
) -> Array:
    """A ``Trainer`` whose gradients soon outweigh a mean square that starts at one."""
    return train(weights, 1024 * gradients, rates, decay)

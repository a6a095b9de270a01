"""Keeps what the user has chosen for ``jit_compile``, and what ``"auto"`` means for gossip.

On a GPU, Keras 3 on TensorFlow turns ``"auto"`` into True, and saves that. A compiled backward
gives all gradients at once, so nothing overlaps with it. Therefore ``"auto"`` keeps XLA only for a
step that would not overlap anyway, which is decided when training begins.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import MutableMapping
from typing import Any, NamedTuple

import keras
import numpy as np

from gossip_hvd.adapter.variables.overlap import UpdateRule
from gossip_hvd.adapter.variables.training import VariablesTraining
from gossip_hvd.buffer.layout import MIN_BUCKET
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.tensorflow.keras.versions import version_of
from gossip_hvd.tensorflow.variables import dtype_name

TURNED_OFF = np.False_
"""Replaces the True that Keras has chosen. It shows if the program assigns False afterwards."""


class _Choice(NamedTuple):
    """A model's ``jit_compile``.

    Attributes:
        compiles: its value in plain Keras.
        is_automatic: whether Keras has chosen that value, and not the user.
        attribute: what the model's attribute holds, unless the program has assigned it since.
    """

    compiles: bool
    is_automatic: bool
    attribute: Any


_choices: weakref.WeakKeyDictionary[Any, _Choice] = weakref.WeakKeyDictionary()


def note_choice(model: Any, argument: Any) -> None:
    """Note what ``compile`` has made of this ``jit_compile``; Keras 2 has no ``"auto"``."""
    if keras.backend.backend() == "tensorflow" and version_of(model).major > 2:
        _choices[model] = _Choice(bool(model.jit_compile), argument == "auto", model.jit_compile)


def _choice_of(model: Any) -> _Choice | None:
    if model in _choices and (value := model.jit_compile) is not _choices[model].attribute:
        _choices[model] = _Choice(bool(value), is_automatic=False, attribute=value)
    return _choices.get(model)


def compiles_automatically(model: Any) -> bool:
    """Return whether plain Keras would use XLA for this model without being asked."""
    choice = _choice_of(model)
    return choice is not None and choice.is_automatic and choice.compiles


def turn_off_in_keras(model: Any) -> None:
    """Keep Keras from compiling whole steps, and remember the choice."""
    model.jit_compile = value = TURNED_OFF if compiles_automatically(model) else False
    if model in _choices:
        _choices[model] = _choices[model]._replace(attribute=value)


def postpone_choice(model: Any) -> None:
    """Undo what Keras has made of ``"auto"``, for a model with a distributed optimizer."""
    if model.jit_compile and compiles_automatically(model):
        turn_off_in_keras(model)


def save_choice(model: Any, config: MutableMapping[str, Any]) -> None:
    """Put the user's choice into a model's compile config, in place of Keras's."""
    if (choice := _choice_of(model)) is not None and "jit_compile" in config:
        config["jit_compile"] = "auto" if choice.is_automatic else choice.compiles


def would_overlap(model: Any, training: VariablesTraining, rule: UpdateRule) -> bool:
    """Return whether anything travels during an uncompiled backward; equal on all ranks."""
    current, method = training.model.session, training.model.base_method
    if rule.blocked_by or _is_one_bucket(model):
        return False
    if max(current.cluster.node_sizes) > 1 or (training.model.delegated and current.world.size > 1):
        return True  # Horovod averages each gradient as soon as it exists.
    is_unpredicted = rule.needs_all_gradients and rule.unpredictable and not method.needs.replicated
    is_wanted = training.model.options.may_overlap(method)
    return is_wanted and not (current.roster.stays_alone or is_unpredicted)


def _is_one_bucket(model: Any) -> bool:
    """Return whether the model is known to be too small to send a part of it early."""
    variables = model.trainable_variables
    nbytes = sum(math.prod(v.shape) * dtype_of(dtype_name(v)).itemsize for v in variables)
    return bool(model.built and variables) and nbytes < MIN_BUCKET

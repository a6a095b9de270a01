"""Copies of a model within a process keep its optimizer distributed.

Keras copies a model by way of its config, which names the optimizer's original class. The wrapping
travels beside the config, and never into a file.
"""

from __future__ import annotations

import functools
from typing import Any

import keras

from gossip_hvd.adapter.variables import Wrapping
from gossip_hvd.tensorflow.keras.distributed import distribute, wrapping_of
from gossip_hvd.tensorflow.keras.steps import plain_copy


class _CompileConfig(dict[str, Any]):
    """The result of ``get_compile_config`` for a model with a distributed optimizer."""

    wrapping: Wrapping

    def __reduce__(self) -> Any:
        return dict, (dict(self),)


def with_wrapping(get_compile_config: Any) -> Any:
    """Keras's method, with a result from which ``compiled_from`` can take the wrapping."""

    @functools.wraps(get_compile_config)
    def method(model: Any) -> Any:
        config = get_compile_config(model)
        if config and (wrapping := wrapping_of(getattr(model, "optimizer", None))):
            config = _CompileConfig(config)
            config.wrapping = wrapping
        return config

    return method


def compiled_from(model: Any, config: Any) -> None:
    """Distribute the optimizer that ``compile_from_config`` has made, as for ``clone_model``."""
    _pass_on(getattr(config, "wrapping", None), model)


def deep_copy(original: Any) -> Any:
    """``__deepcopy__`` for models, around Keras's own; None if Keras has none."""

    def method(model: Any, memo: dict[int, Any]) -> Any:
        made = (original or plain_copy)(model, memo)
        _pass_on(wrapping_of(getattr(model, "optimizer", None)), made)
        return made

    return method


def _pass_on(wrapping: Wrapping | None, model: Any) -> None:
    if wrapping is not None and getattr(model, "optimizer", None) is not None:
        distribute(model.optimizer, wrapping)
        if keras.backend.backend() == "tensorflow":
            model.jit_compile = False

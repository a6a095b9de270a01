"""What the operations share: conversion of inputs, shapes of results, gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from gossip_hvd.tensorflow.variable_memory import native


def tensor_of(value: Any) -> Any:
    """The value as a tensor; Keras's variables are accepted, and ``IndexedSlices`` stay."""
    if isinstance(value, tf.IndexedSlices):
        return value
    if hasattr(value, "path") and hasattr(value, "value"):
        value = native(value)
    return tf.convert_to_tensor(value)


def dtypes_of(tensors: Sequence[Any]) -> list[Any]:
    """The dtypes of tensors."""
    return [tensor.dtype for tensor in tensors]


def with_shapes(outputs: Sequence[Any], inputs: Sequence[Any]) -> list[Any]:
    """The outputs, which a graph then knows to have the shapes of the inputs."""
    return [tf.ensure_shape(out, x.shape) for out, x in zip(outputs, inputs, strict=True)]


def with_rows(output: Any, like: Any) -> Any:
    """The output, which a graph then knows to have rows like those of another tensor."""
    return tf.ensure_shape(output, [None, *like.shape[1:]])


def differentiable(
    forward: Callable[..., list[Any]], backward: Callable[[Sequence[Any], Sequence[Any]], list[Any]]
) -> Callable[..., list[Any]]:
    """``forward`` with a gradient of its own.

    Args:
        forward: the operation, from tensors to tensors.
        backward: computes the gradients of the inputs from those of the outputs, as dense tensors,
            and the outputs.
    """

    @tf.custom_gradient  # type: ignore[untyped-decorator]
    def both(*inputs: Any) -> Any:
        outputs = forward(*inputs)

        def gradient(*upstream: Any) -> Any:
            # A lookup in an output, by tf.gather say, has a sparse gradient.
            return backward([tf.convert_to_tensor(g) for g in upstream], outputs)

        return outputs, gradient

    return lambda *inputs: list(both(*inputs))

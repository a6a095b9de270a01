"""Makes variables while a training step is traced, without a second trace.

``tf.function`` traces a function again if it has made a variable. A first step makes the state of
the optimizer and of the metrics, and for a deep model each trace takes seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import tensorflow as tf
from tensorflow.python.ops import resource_variable_ops

from gossip_hvd.tensorflow.variable_memory import native


@contextmanager
def outside_the_trace(sources: Sequence[Any] = ()) -> Iterator[None]:
    """Within it, variables are made and initialized at once, as in eager code.

    Args:
        sources: variables from which the new ones may take their values. If the same trace has
            made them, they have none yet, and nothing changes.
    """
    with ExitStack() as scopes:
        if tf.inside_function() and not tf.distribute.has_strategy() and _have_values(sources):
            scopes.enter_context(tf.init_scope())
            scopes.enter_context(tf.variable_creator_scope(_create_plain_variable))
        yield


def _have_values(variables: Sequence[Any]) -> bool:
    with tf.init_scope():
        return tf.executing_eagerly() and all(native(one).is_initialized() for one in variables)


def _create_plain_variable(create: Callable[..., Any], **arguments: Any) -> Any:
    try:
        return create(**arguments | {"experimental_enable_variable_lifting": False})
    except ValueError:  # A tf.function that has made a variable refuses more, even outside itself.
        return resource_variable_ops.default_variable_creator_v2(**arguments)

"""Makes twins: new optimizers with the configuration of the program's, for small variables.

Nothing else copies an optimizer to examine it. Twins must step within ``step_of``, so that their
updates do not count as the program's.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.versions import BUFFERS, ops, version_of

TURNED_OFF = (
    *("clipnorm", "global_clipnorm", "clipvalue", "weight_decay", "adam_weight_decay"),
    *("gradient_accumulation_steps", "loss_scale_factor", "ema_overwrite_frequency"),
)
"""Options that the small variable is trained without."""


class Sandbox:
    """A ``Trainer`` whose every run has a new plain twin. Keras's decay needs no dry run.

    Args:
        optimizer: the program's; it is only read.
        kind: the twin's class, if not the optimizer's.
    """

    def __init__(self, optimizer: Any, kind: Any = None) -> None:
        self._optimizer, self._kind = optimizer, kind
        self._twin: Any = None
        self._variables: Sequence[Any] = ()

    def __call__(self, weights: Array, gradients: Array, rates: Array, decay: float) -> Array:
        """See ``Trainer``."""
        twin = self._twin = plain_twin_of(self._optimizer, self._kind)
        variables = self._variables = built_for(twin, weights, "float32", "kernel")
        after_steps = []
        for gradient, rate in zip(gradients, rates.tolist(), strict=True):
            twin.learning_rate = rate
            version_of(twin).apply(twin, [ops.convert_to_tensor(gradient)], variables)
            after_steps.append(np.array(ops.convert_to_numpy(variables[0])))
        return np.stack(after_steps)

    def history(self) -> dict[str, Array]:
        """Return the momentum and the second moment after the last run, by their payload slots."""
        buffers = version_of(self._twin).buffers
        found = (
            (slot, one) for slot in BUFFERS for one in buffers(self._twin, slot, self._variables)
        )
        return {slot: np.array(ops.convert_to_numpy(one)) for slot, one in found if one is not None}


def twin_of(optimizer: Any, config: dict[str, Any] | None = None, kind: Any = None) -> Any:
    """Return an ordinary optimizer with the same or this configuration, which never accumulates.

    A twin of another ``kind`` gets those options that this class has too.

    Raises:
        ValueError: if it would share an inner optimizer with the program's.
    """
    config = optimizer.get_config() if config is None else config
    if kind is not None:
        config = {key: config[key] for key in config.keys() & inspect.signature(kind).parameters}
    twin = (kind or class_of(optimizer)).from_config(config)
    if any(one in nested(optimizer) for one in nested(twin)):
        raise ValueError("the twin would change the optimizer itself")
    twin.gradient_accumulation_steps, twin.use_ema = None, False
    return twin


def plain_twin_of(optimizer: Any, kind: Any = None) -> Any:
    """Return a twin with the rate 1, and without clipping, decay and loss scale."""
    twin = twin_of(optimizer, plain_config(optimizer), kind)
    for name in TURNED_OFF:
        if isinstance(getattr(twin, name, None), int | float):
            setattr(twin, name, None)
    return twin


def plain_config(optimizer: Any) -> dict[str, Any]:
    """Return the configuration from which a plain twin is made."""
    config: dict[str, Any] = optimizer.get_config() | {"learning_rate": 1.0, "name": "dry_run"}
    return config | {name: False for name in ("jit_compile", "use_ema") if name in config}


def class_of(optimizer: Any) -> Any:
    """Return the class that an optimizer had before it was distributed."""
    return getattr(optimizer, "_original_class", type(optimizer))


def built_for(twin: Any, values: Array, dtype: str, *names: str) -> list[Any]:
    """Build a twin for new variables with these values, one for each name, and return them."""
    variables = [version_of(twin).variable(values, dtype, name) for name in names]
    version_of(twin).build(twin, variables)
    return variables

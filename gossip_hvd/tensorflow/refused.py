"""Horovod's names that cannot work here: each raises an error that says what to use instead."""

from __future__ import annotations

from typing import Any, NoReturn

from gossip_hvd.errors import ConfigError


def _refused(name: str, why: str) -> Any:
    """Make a function that only raises; ``why`` continues a sentence that begins with the name."""

    def refuse(*args: Any, **kwargs: Any) -> NoReturn:
        raise ConfigError(f"{name} {why}")

    refuse.__name__ = refuse.__qualname__ = name
    refuse.__doc__ = f"""Not available: ``{name}`` {why}

    Args:
        args: without effect.
        kwargs: without effect.

    Raises:
        ConfigError: always.

    Example:
        >>> hvd.{name}()
        Traceback (most recent call last):
        gossip_hvd.errors.ConfigError: {name} ...
    """
    return refuse


broadcast_global_variables = _refused(
    "broadcast_global_variables",
    "is for TensorFlow 1; TensorFlow 2 has no global variables: use "
    "callbacks.BroadcastGlobalVariablesCallback(root_rank) or "
    "broadcast_variables(model.variables, root_rank).",
)
BroadcastGlobalVariablesHook = _refused(
    "BroadcastGlobalVariablesHook",
    "is for TensorFlow 1's sessions: use broadcast_variables(model.variables, root_rank).",
)
SyncBatchNormalization = _refused(
    "SyncBatchNormalization",
    "is not available: use keras.layers.BatchNormalization, or "
    "GroupNormalization, which needs no other rank.",
)
